// TypeORM on node-postgres. It counts the depth of its transactions, and ends an inner one by its savepoint.

import { createInterface } from "node:readline";
import { DataSource, EntitySchema, type EntityManager } from "typeorm";

const Order = new EntitySchema<{ id: number; run: number; note: string | null }>({
  name: "orders",
  columns: {
    id: { type: "int", primary: true, generated: true },
    run: { type: "int" },
    note: { type: "text", nullable: true },
  },
});

async function insert(manager: EntityManager, run: number, note: string | null = "a"): Promise<unknown> {
  return (await manager.insert(Order, { run, note })).identifiers;
}

const patterns: Record<string, (source: DataSource, run: number) => Promise<unknown>> = {
  insert: (source, run) => insert(source.manager, run),
  save: async (source, run) => (await source.getRepository(Order).save({ run, note: "a" })).id,
  block: (source, run) => source.transaction("REPEATABLE READ", (manager) => insert(manager, run)),
  nested: (source, run) =>
    source.transaction(async (manager) => {
      await insert(manager, run);
      // It goes on after any error, as code often does.
      await manager.transaction((inner) => insert(inner, run, null)).catch(() => {});
    }),
  nested_commit: (source, run) =>
    source.transaction(async (manager) => {
      await insert(manager, run);
      return manager.transaction((inner) => insert(inner, run, "b"));
    }),
  skip_rows: (source, run) =>
    source.transaction(async (manager) => {
      let loaded = 0;
      for (let row = 0; row < (run === 1 ? 55 : 1); row++) {
        await manager.transaction((inner) => insert(inner, run)).then(
          () => loaded++,
          () => {},
        );
      }
      return loaded;
    }),
  lock: async (source) => {
    const runner = source.createQueryRunner();
    try {
      await runner.startTransaction();
      try {
        await runner.query("SELECT pg_advisory_lock(hashtext(current_user))");
      } finally {
        await runner.rollbackTransaction();
      }
      return await runner.query("SELECT pg_advisory_unlock(hashtext(current_user))");
    } finally {
      await runner.release();
    }
  },
};

function sqlstate(error: unknown): string {
  return String((error as { code?: string }).code ?? "none");
}

async function runClient(role: string, name: string, runs: number): Promise<void> {
  const source = new DataSource({
    type: "postgres",
    username: role,
    entities: [Order],
    poolSize: 1,
    extra: { idleTimeoutMillis: 0 },
  });
  await source.initialize();
  for (let run = 1; run <= runs; run++) {
    try {
      console.log(`${role} ok ${JSON.stringify(await patterns[name](source, run))}`);
    } catch (error) {
      console.log(`${role} error ${sqlstate(error)}`);
    }
  }
  await source.destroy();
  console.log(`${role} done`);
}

console.log("patterns", ...Object.keys(patterns));
for await (const line of createInterface({ input: process.stdin })) {
  const [role, name, runs] = line.split(" ");
  void runClient(role, name, Number(runs));
}
