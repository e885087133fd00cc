// How long a page takes in a real browser: a run with a long log until its last line is there, and the longest task that updates of a
// large fleet cost the page.
import { createRequire } from "node:module";

const require = createRequire(`${process.env.OAST_MODULES}/`);
const { chromium } = require("playwright-core");
const [base, run, fleet, lines] = process.argv.slice(2);
const ROUNDS = 5;
const WATCHED_MS = 10000;

const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: ["--no-sandbox"] });
const page = await browser.newPage({ viewport: { width: 1440, height: 900 } });
const [, name, value] = process.env.OAST_COOKIE.match(/^([^=]+)=(.*)$/);
await page.context().addCookies([{ name, value, url: base }]);
const took = [];
for (let round = 0; round < ROUNDS; round += 1) {
  const began = performance.now();
  await page.goto(`${base}/runs/${run}`);
  // The sheet is as high as all lines that have come: a row has 19 pixels.
  await page.waitForFunction((height) => document.querySelector("#lines .sheet")?.offsetHeight >= height, lines * 19, { polling: 20 });
  took.push(performance.now() - began);
}
took.sort((a, b) => a - b);
console.log(`a run with ${lines} lines: whole after ${Math.round(took[ROUNDS >> 1])} ms, the slowest of ${ROUNDS} ${Math.round(took.at(-1))} ms`);

await page.goto(`${base}/fleets/${fleet}`);
const found = await page.evaluate((time) => new Promise((done) => {
  const long = [];
  let updates = 0;
  new PerformanceObserver((list) => long.push(...list.getEntries().map((entry) => entry.duration))).observe({ type: "longtask" });
  new MutationObserver(() => { updates += 1; }).observe(document.getElementById("instances"), { subtree: true, attributes: true, childList: true });
  setTimeout(() => done({ long, updates }), time);
}), WATCHED_MS);
const longest = Math.round(Math.max(0, ...found.long));
console.log(`a grid of 1000 instances: ${(found.updates * 1000 / WATCHED_MS).toFixed(1)} updates a second, ${found.long.length} tasks of more than 50 ms, the longest ${longest} ms`);
await browser.close();
