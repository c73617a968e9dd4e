// Runs queries in turn as node-postgres sends them, and prints the rate. Each has one parameter, from 1 to 20,000.
// Arguments: the clients, the queries of each, the queries as a JSON array, and a connection string of keywords.

import pg from "pg";

const [clients = "", each = "", list = "", dsn = ""] = process.argv.slice(2);
const queries: string[] = JSON.parse(list);
const options = new URLSearchParams(dsn.replaceAll(" ", "&"));

async function connect(): Promise<pg.Client> {
  const client = new pg.Client({
    host: options.get("host") ?? "",
    port: Number(options.get("port")),
    database: options.get("dbname") ?? "",
    user: options.get("user") ?? "",
  });
  await client.connect();
  return client;
}

async function work(client: pg.Client): Promise<void> {
  for (let count = 0; count < Number(each); count++) {
    await client.query(queries[count % queries.length] ?? "", [1 + Math.floor(Math.random() * 20_000)]);
  }
}

const connected = await Promise.all(Array.from({ length: Number(clients) }, connect));
const began = performance.now();
await Promise.all(connected.map(work));
console.log(`tps = ${(1000 * Number(clients) * Number(each)) / (performance.now() - began)}`);
await Promise.all(connected.map((client) => client.end()));
