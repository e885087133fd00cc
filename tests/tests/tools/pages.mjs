// Looks at the pages as people do. `live` watches the story of a quickstart from its beginning and
// waits for what must appear by itself; `pages` opens everything that the story has left, in light and
// dark and narrow, asks axe what is wrong with it, and steers. Every look is kept as a picture.
import { createRequire } from "node:module";
import { readFileSync } from "node:fs";

const require = createRequire(`${process.env.OAST_MODULES}/`);
const { chromium } = require("playwright-core");
const axe = readFileSync(require.resolve("axe-core/axe.min.js"), "utf8");
const [act, base, shots] = process.argv.slice(2);
// Longer than any part of the story takes on a busy machine.
const PATIENCE_MS = 300000;

const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: ["--no-sandbox"] });
const context = await browser.newContext({ viewport: { width: 1440, height: 900 } });
context.setDefaultTimeout(PATIENCE_MS);
const page = await context.newPage();
const wrong = [];
page.on("pageerror", (error) => wrong.push(`${page.url()}: ${error.message}`));
page.on("console", (message) => {
  // Members are killed in the story: that they do not answer for a moment is no mistake of a page.
  // A wrong token is tried on purpose.
  const refused = page.url().endsWith("/sign-in") && message.text().includes("401");
  if (message.type() === "error" && !refused && !message.text().includes("net::ERR")) wrong.push(`${page.url()}: ${message.text()}`);
});

const check = (good, what) => { if (!good) throw new Error(`${page.url()}: ${what}`); };
const shot = (name) => page.screenshot({ path: `${shots}/${name}.png`, fullPage: true });
const go = (path) => page.goto(new URL(path, base).href);

async function live() {
  // Before the first member answers there is nothing to open.
  while (!(await fetch(base).then((answer) => answer.ok, () => false))) await page.waitForTimeout(200);
  await go("/");
  await page.locator("#now a.row").first().waitFor();
  await shot("live-overview");
  await page.locator("#now a.row").first().click();
  await page.locator(".waterfall .step").first().waitFor();
  await page.locator("#lines .sheet p a").nth(3).waitFor();
  await shot("live-run");
  // The run is followed to its end without loading the page again.
  await page.locator("#graph .node", { hasText: "web-prod" }).waitFor();
  await page.locator("#doing").waitFor({ state: "detached" });
  check(await page.locator("#about .state.good").count() > 0, "the first run succeeds");
  await page.keyboard.press("g");
  await page.keyboard.press("f");
  await page.locator(".grid .serving").first().waitFor();
  await shot("live-fleets");
}

async function log() {
  await go("/runs");
  const runs = await page.locator("a.row").evaluateAll((rows) => rows.map((row) => row.getAttribute("href")));
  await go(runs.at(-1));
  await page.locator("#lines .sheet p a").first().waitFor();
  await page.keyboard.press("/");
  await page.keyboard.type("base");
  await page.locator("#found", { hasText: /1 of \d+/ }).waitFor();
  await page.keyboard.press("Enter");
  await page.locator("#found", { hasText: /2 of \d+/ }).waitFor();
  // A line has an address, which finds it again.
  const line = page.locator("#lines p.match a");
  const [address, text] = [await line.getAttribute("href"), await page.locator("#lines p.match").textContent()];
  await go("/");
  await go(runs.at(-1) + address);
  check(await page.locator("#lines p.marked").textContent() === text, "the same line is found by its address");
}

async function everywhere() {
  const first = async (path, rows) => {
    await go(path);
    return page.locator(rows).first().getAttribute("href");
  };
  const image = await first("/images", "a.row");
  const paths = {
    overview: "/", runs: "/runs", rollouts: "/rollouts", fleets: "/fleets", images: "/images", workers: "/workers",
    usage: "/usage",
    cluster: "/cluster", activity: "/activity", run: await first("/runs", "a.row"), rollout: await first("/rollouts", "a.row"),
    fleet: await first("/fleets", "a.row"), image, version: await first(image, "tbody a.version"),
  };
  for (const [name, path] of Object.entries(paths)) {
    await go(path);
    for (const [how, colorScheme, width] of [["light", "light", 1440], ["dark", "dark", 1440], ["narrow", "light", 390]]) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ width, height: 900 });
      await shot(`${name}-${how}`);
      const wide = await page.evaluate(() => document.documentElement.scrollWidth - innerWidth);
      check(wide <= 0, `${how}: ${wide} pixels too wide`);
      // By the developer tools' way: the page's own policy allows no foreign code.
      await page.evaluate(axe);
      const { violations } = await page.evaluate(() => axe.run(document, { resultTypes: ["violations"] }));
      for (const { id, impact, nodes } of violations) {
        const at = nodes.map((node) => node.html).slice(0, 3).join("  ");
        if (["serious", "critical"].includes(impact)) wrong.push(`${page.url()}, ${how}: ${impact} ${id}: ${at}`);
      }
    }
    await page.setViewportSize({ width: 1440, height: 900 });
  }
}

async function withoutScript() {
  const plain = await browser.newContext({ javaScriptEnabled: false });
  const reader = await plain.newPage();
  await reader.goto(new URL("/runs", base).href);
  await reader.locator("a.row").first().click();
  await reader.waitForURL("**/runs/*");
  check(await reader.locator("#lines p i").count() > 3, "the log is there without a script");
  check(await reader.locator("time").first().textContent() !== "", "times are there without a script");
  await plain.close();
}

async function signInLink() {
  const visitor = await browser.newContext();
  const tab = await visitor.newPage();
  await tab.goto(new URL(`/sign-in#${process.env.TOKEN}`, base).href);
  await tab.waitForURL((url) => url.hash === "");
  await tab.getByRole("button", { name: "Sign in" }).click();
  await tab.getByRole("button", { name: "Sign out" }).waitFor();
  await visitor.close();
}

async function steer() {
  await go("/fleets/web-prod");
  check(await page.locator(".act").count() === 0, "readers have no buttons");
  await page.getByRole("link", { name: "Sign in" }).click();
  await page.getByLabel("Token").fill("oast_nobody");
  await page.getByRole("button", { name: "Sign in" }).click();
  await page.getByRole("alert").waitFor();
  await page.getByLabel("Token").fill(process.env.TOKEN);
  await page.getByRole("button", { name: "Sign in" }).click();
  await page.getByRole("button", { name: "Sign out" }).waitFor();
  await go("/fleets/web-prod");
  await page.getByText("Roll back …").click();
  await page.locator("dialog.act:popover-open").getByLabel("Reason").fill("a test");
  await shot("steer");
  await page.getByRole("button", { name: "Roll back web-prod" }).click();
  await page.locator("#about dt:text-is('Rollout') + dd a").click();
  await page.locator("#batches li").first().waitFor();
  await shot("live-rollout");
}

try {
  if (act === "live") await live();
  else for (const part of [log, everywhere, withoutScript, signInLink, steer]) await part();
  if (wrong.length) throw new Error(wrong.join("\n"));
} catch (error) {
  await shot(`failed-${act}`).catch(() => {});
  console.error(error.stack);
  process.exitCode = 1;
} finally {
  await browser.close();
}
