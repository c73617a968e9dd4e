// node-postgres with its own pool, pg-cursor and pg-copy-streams.

import { once } from "node:events";
import { createInterface } from "node:readline";
import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import pg from "pg";
import { from as copyFrom } from "pg-copy-streams";
import Cursor from "pg-cursor";

const LONG = "x".repeat(40_000);
const JSON_TEXT = JSON.stringify({ path: "C:\\orders; D:\\" });
const INSERT = "INSERT INTO orders (run, note) VALUES ($1, $2)";

function insertText(run: number, note: string): string {
  return `INSERT INTO orders (run, note) VALUES (${run}, ${pg.escapeLiteral(note)})`;
}

async function withClient<T>(pool: pg.Pool, work: (client: pg.PoolClient) => Promise<T>): Promise<T> {
  const client = await pool.connect();
  try {
    return await work(client);
  } finally {
    client.release();
  }
}

function transaction<T>(pool: pg.Pool, work: (client: pg.PoolClient) => Promise<T>): Promise<T> {
  return withClient(pool, async (client) => {
    try {
      await client.query("BEGIN");
      const result = await work(client);
      await client.query("COMMIT");
      return result;
    } catch (error) {
      await client.query("ROLLBACK");
      throw error;
    }
  });
}

function sqlstate(error: unknown): string {
  return (error instanceof pg.DatabaseError && error.code) || "none";
}

const patterns: Record<string, (pool: pg.Pool, run: number) => Promise<unknown>> = {
  insert: async (pool, run) => (await pool.query(INSERT, [run, "a"])).rowCount,
  returning: async (pool, run) =>
    (await pool.query({ name: "order", text: `${INSERT} RETURNING id`, values: [run, "a"] })).rows,
  block: (pool, run) => transaction(pool, async (client) => (await client.query(INSERT, [run, "a"])).rowCount),
  nested: (pool, run) =>
    transaction(pool, async (client) => {
      await client.query(INSERT, [run, "a"]);
      await client.query("SAVEPOINT attempt");
      // It goes on after any error, as code often does.
      await client.query(INSERT, [run, null]).catch(() => client.query("ROLLBACK TO attempt"));
    }),
  skip_rows: (pool, run) =>
    transaction(pool, async (client) => {
      let loaded = 0;
      for (let row = 0; row < (run === 1 ? 55 : 1); row++) {
        await client.query("SAVEPOINT attempt");
        await client.query(INSERT, [run, "a"]).then(
          () => loaded++,
          () => client.query("ROLLBACK TO attempt"),
        );
      }
      return loaded;
    }),
  batch: async (pool, run) => {
    await pool.query(["a", "b", "c"].map((note) => insertText(run, note)).join("; "));
  },
  long_text: async (pool, run) => (await pool.query(insertText(run, LONG))).rowCount,
  json: async (pool, run) => (await pool.query(insertText(run, JSON_TEXT))).rowCount,
  texts_in_block: (pool, run) =>
    transaction(pool, async (client) => {
      await client.query(insertText(run, LONG));
      await client.query(insertText(run, JSON_TEXT));
    }),
  cursor: (pool, run) =>
    transaction(pool, async (client) => {
      await client.query(INSERT, [run, "a"]);
      const cursor = client.query(new Cursor("SELECT id FROM products"));
      const rows = await cursor.read(2);
      // close() alone would wait forever if the connection ends.
      await Promise.race([cursor.close(), once(client, "end")]);
      return rows;
    }),
  copy: (pool, run) =>
    withClient(pool, async (client) => {
      const rows = client.query(copyFrom("COPY orders (run, note) FROM STDIN"));
      await pipeline(Readable.from([`${run}\ta\n${run}\tb\n`]), rows);
      return rows.rowCount;
    }),
  notify: (pool, run) =>
    transaction(pool, async (client) => {
      await client.query(INSERT, [run, "a"]);
      await client.query("NOTIFY orders");
    }),
  lock: (pool) =>
    withClient(pool, async (client) => {
      await client.query("BEGIN");
      try {
        await client.query("SELECT pg_advisory_lock(hashtext(current_user))");
      } finally {
        await client.query("ROLLBACK");
      }
      return (await client.query("SELECT pg_advisory_unlock(hashtext(current_user))")).rows;
    }),
};

async function runClient(role: string, name: string, runs: number): Promise<void> {
  const pool = new pg.Pool({ user: role, max: 1 });
  // Without these listeners, a lost connection ends the process.
  pool.on("error", () => {});
  pool.on("connect", (client) => client.on("error", () => {}));
  for (let run = 1; run <= runs; run++) {
    try {
      console.log(`${role} ok ${JSON.stringify(await patterns[name](pool, run))}`);
    } catch (error) {
      console.log(`${role} error ${sqlstate(error)}`);
    }
  }
  await pool.end();
  console.log(`${role} done`);
}

console.log("patterns", ...Object.keys(patterns));
for await (const line of createInterface({ input: process.stdin })) {
  const [role, name, runs] = line.split(" ");
  void runClient(role, name, Number(runs));
}
