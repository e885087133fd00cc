// Serves a list of notes from PostgreSQL.
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import pg from "pg";

const HEADING = "Notes";
const MAX_NOTE_BYTES = 4096;

const db = new pg.Pool({ connectionString: process.env.DATABASE_URL });
db.on("error", console.error);

async function route(request) {
  if (request.url === "/healthz") return [200, "ok"];
  if (request.url !== "/") return [404, "not found"];
  if (request.method === "POST") {
    if (!(Number(request.headers["content-length"]) <= MAX_NOTE_BYTES)) return [413, "too long"];
    await db.query("INSERT INTO notes (body) VALUES ($1)", [await text(request)]);
    return [201, "saved"];
  }
  const { rows } = await db.query("SELECT body FROM notes ORDER BY id");
  return [200, [HEADING, ...rows.map((row) => row.body)].join("\n")];
}

createServer(async (request, response) => {
  const [status, body] = await route(request).catch((error) => {
    console.error(error);
    return [500, "internal error"];
  });
  response.statusCode = status;
  response.setHeader("Content-Type", "text/plain; charset=utf-8");
  response.end(`${body}\n`);
}).listen(process.env.PORT ?? 8080);
