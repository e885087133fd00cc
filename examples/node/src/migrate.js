// Applies the migrations that the database lacks, in one transaction.
import { readdirSync, readFileSync } from "node:fs";
import pg from "pg";

const db = new pg.Client({ connectionString: process.env.DATABASE_URL });
await db.connect();
await db.query("BEGIN");
await db.query("CREATE TABLE IF NOT EXISTS migrations (name text PRIMARY KEY)");
for (const name of readdirSync("migrations").sort()) {
  const { rowCount } = await db.query("INSERT INTO migrations VALUES ($1) ON CONFLICT DO NOTHING", [name]);
  if (rowCount > 0) {
    await db.query(readFileSync(`migrations/${name}`, "utf8"));
    console.log("applied", name);
  }
}
await db.query("COMMIT");
await db.end();
