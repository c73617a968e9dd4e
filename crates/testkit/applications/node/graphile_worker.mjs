// Has the actions of procrastinate_queue.py. With "listen", one worker polls only once a day, and prints "idle" when
// it has found no job.
import { EventEmitter } from "node:events";
import { Logger, makeWorkerUtils, run, runMigrations } from "graphile-worker";

const [action, ...numbers] = process.argv.slice(2);
const logger = new Logger(() => (level, message) => {
  if (level === "error" || level === "warning") console.error(message);
});
const taskList = { report: ({ number }) => console.log(number) };

if (action === "install") {
  await runMigrations({ logger });
} else if (action === "enqueue") {
  const queue = await makeWorkerUtils({ logger });
  for (const number of numbers) await queue.addJob("report", { number });
  await queue.release();
} else if (action === "listen") {
  const events = new EventEmitter().on("worker:getJob:empty", () => console.log("idle"));
  await run({ logger, taskList, events, pollInterval: 86_400_000 });
} else {
  await run({ logger, taskList, concurrency: 4 });
  console.log("ready");
}
