// A page in Chromium, and the checks that every screen must pass: it fits its window, has no axe
// violation, and logs no error.
import { createRequire } from "node:module";
import { readFileSync } from "node:fs";

const require = createRequire(`${process.env.OAST_MODULES}/`);
const { chromium } = require("playwright-core");
const axe = readFileSync(require.resolve("axe-core/axe.min.js"), "utf8");

// Chromium's own services must reach nothing outside.
const args = ["--no-sandbox", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"];
export const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args });
export const page = await browser.newPage();
export const problems = [];
page.setDefaultTimeout(90000);
page.on("pageerror", (error) => problems.push(`${page.url()}: ${error.message}`));
page.on("console", (message) => {
  if (message.type() === "error") problems.push(`${page.url()}: ${message.text()}`);
});

export const expectText = (selector, text) => page.locator(selector, { hasText: text }).first().waitFor();

// Takes a screenshot and runs axe. The window grows to the page's height meanwhile, so that the fixed
// bars cover nothing that a user could scroll to.
export async function inspectScreen(folder, name) {
  await page.waitForLoadState();
  const size = page.viewportSize();
  const [overflow, height] = await page.evaluate(() => {
    const { scrollWidth, scrollHeight } = document.documentElement;
    const isCovered = document.querySelector("dialog[open], :popover-open");
    return [scrollWidth - innerWidth, isCovered ? innerHeight : Math.min(scrollHeight, 8000)];
  });
  if (overflow > 0) problems.push(`${name}: ${overflow} pixels too wide`);
  await page.setViewportSize({ ...size, height });
  await page.screenshot({ path: `${folder}/${name}.png` });
  // Through the developer tools, because the page's policy allows no foreign script.
  await page.evaluate(axe);
  const { violations } = await page.evaluate(() => {
    const scope = document.querySelector("dialog[open], :popover-open") ?? document;
    return axe.run(scope, { resultTypes: ["violations"] });
  });
  for (const { id, nodes } of violations) {
    problems.push(`${name}: ${id}: ${nodes.slice(0, 3).map((node) => node.html).join("  ")}`);
  }
  await page.setViewportSize(size);
}
