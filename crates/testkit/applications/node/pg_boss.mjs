// Takes "enqueue" and "work" as procrastinate_queue.py does.
import { PgBoss } from "pg-boss";

const [action, ...numbers] = process.argv.slice(2);
const boss = new PgBoss({ database: process.env.PGDATABASE }).on("error", console.error);
await boss.start();

if (action === "enqueue") {
  for (const number of numbers) await boss.send("report", { number });
  await boss.stop();
} else {
  await boss.createQueue("report");
  const options = { localConcurrency: 4, batchSize: 5, pollingIntervalSeconds: 0.5, burstWhenBatchFull: true };
  await boss.work("report", options, async (jobs) => {
    for (const job of jobs) console.log(job.data.number);
  });
  process.once("SIGTERM", () => boss.stop());
  console.log("ready");
}
