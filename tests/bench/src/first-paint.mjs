// The time from the start of a navigation to the first contentful paint of each page. Exits with 1 if a median is over the target.
// A page with one word comes first, which shows how much of the time is the browser's own.
import { once } from "node:events";
import { createServer } from "node:http";
import { createRequire } from "node:module";

const require = createRequire(`${process.env.OAST_MODULES}/`);
const { chromium } = require("playwright-core");
const [base, target, ...paths] = process.argv.slice(2);
const ROUNDS = 7;

// Chromium's own services must reach nothing outside.
const args = ["--no-sandbox", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"];
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args });
const page = await browser.newPage({ viewport: { width: 1440, height: 900 } });
const [, name, value] = process.env.OAST_COOKIE.match(/^([^=]+)=(.*)$/);
await page.context().addCookies([{ name, value, url: base }]);

// Prints the times of one page, and returns its median.
async function measure(path, url) {
  const times = [];
  let server = 0;
  for (let round = 0; round < ROUNDS; round += 1) {
    const response = await page.goto(url);
    if (response.status() !== 200 || page.url().includes("/sign-in")) throw new Error(`${path}: ${response.status()} at ${page.url()}`);
    const paint = await page.waitForFunction(() => performance.getEntriesByName("first-contentful-paint")[0]?.startTime, null, { polling: 20 });
    times.push(await paint.jsonValue());
    server = Math.max(server, await page.evaluate(() => performance.getEntriesByType("navigation")[0].responseStart));
  }
  times.sort((a, b) => a - b);
  const median = Math.round(times[ROUNDS >> 1]);
  console.log(`  ${path.padEnd(44)} first paint: median ${median} ms, longest ${Math.round(times.at(-1))} ms; longest wait for the response ${Math.round(server)} ms`);
  return median;
}

const baseline = createServer((_, response) => response.setHeader("content-type", "text/html").end("<!doctype html><p>word"));
await once(baseline.listen(0, "127.0.0.1"), "listening");
await measure("(a page with one word)", `http://127.0.0.1:${baseline.address().port}/`);
baseline.close();
const slow = [];
for (const path of paths) {
  if (await measure(path, base + path) > Number(target)) slow.push(path);
}
await browser.close();
if (slow.length > 0) {
  console.log(`over ${target} ms: ${slow.join(", ")}`);
  process.exit(1);
}
