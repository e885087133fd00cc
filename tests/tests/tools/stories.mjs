// Answers each of a user's questions from the board, within its number of clicks, at two widths and in
// both colour schemes. Every screen must fit its window and have no axe violation. Arguments: the
// farm's URL and the folder for screenshots. tests/tests/stories.rs prepares the farm.
import { browser, expectText, inspectScreen, page, problems } from "./screens.mjs";

const [base, shots] = process.argv.slice(2);
const SCREENS = [[1440, 900, "light"], [1440, 900, "dark"], [390, 844, "light"], [390, 844, "dark"]];
const OTHER_PAGES = ["runs", "rollouts", "fleets", "images", "teams", "workers", "usage", "cluster"];

let screen = "";
let clicks = 0;
const open = (path) => page.goto(new URL(path, base).href);
const cell = (fleet) => page.locator(`.cell[data-fleet="${fleet}"]`);
const inspect = (name) => inspectScreen(shots, `${name}-${screen}`);
const dialog = () => page.locator("dialog.act:popover-open");

async function click(target) {
  clicks += 1;
  await target.click();
}

async function expectOnScreen(target) {
  const [box, { width, height }] = [await target.boundingBox(), page.viewportSize()];
  const fits = box.x >= 0 && box.y >= 0 && box.x + box.width <= width && box.y + box.height <= height;
  if (!fits) problems.push(`${page.url()}, ${screen}: ${target} is off screen: ${JSON.stringify(box)}`);
}

// Each story has its limit of clicks from the board. `isLast` is set in the last round, which also
// presses the buttons that change the farm.
const STORIES = {
  "what runs in production": [0, async () => {
    await expectText('.cell[data-fleet="shop-prod"] .subject', "Show prices with tax");
    await expectText('.cell[data-fleet="shop-prod"] .meta', "by Ann");
    await expectText(".gap", "2 commits ahead");
    const incidents = await page.locator(".attention > li").count();
    if (incidents !== 2) problems.push(`${incidents} incidents instead of an approval and a failure`);
    await inspect("board");
  }],
  "why my push failed, and the log of the crashed instance": [2, async () => {
    await click(page.locator(".attention a", { hasText: "Load the index at startup" }));
    await expectText(".journal", "cannot open the search index");
    await inspect("run");
  }],
  "the log of a running instance": [1, async () => {
    await click(cell("shop-prod").locator("a[data-panel]").first());
    await expectText("#panel .journal", "listening on port 8000");
    await expectText("#panel table", "shop:1");
    await inspect("instance");
    await page.keyboard.press("Escape");
    await page.locator("#panel").waitFor({ state: "hidden" });
  }],
  "what changed between two releases": [1, async () => {
    await click(page.getByRole("link", { name: "2 commits ahead" }));
    await page.waitForURL(/\/compare/);
    await expectText("main", "Require an approval for production");
    await inspect("compare");
  }],
  "which step became slower": [1, async () => {
    await click(page.locator(".service").getByRole("link", { name: "shop", exact: true }));
    await page.waitForURL(/\/pipelines\/demo\/shop/);
    await expectText("h1", "shop");
    await inspect("pipeline");
  }],
  "promote staging to production": [2, async (isLast) => {
    await click(page.getByRole("button", { name: "Promote …" }));
    await expectText("dialog.act:popover-open", "Rank exact matches first");
    await expectOnScreen(dialog());
    await inspect("promote");
    if (!isLast) return;
    await click(page.getByRole("button", { name: "Promote search:2 to search-prod" }));
    await page.waitForURL(/\/fleets\/search-prod/);
  }],
  "approve with the commits in view": [2, async (isLast) => {
    await click(page.getByRole("link", { name: "Review shop-prod" }));
    await expectText("h1", "Add gift cards to the checkout");
    await expectText("#changes", "Require an approval for production");
    await expectText(".track", "Batches 2 to 4");
    await expectText("#gates .chart", "Memory");
    await expectText(".decision", "Deploys shop:3 to the remaining 3 instances of shop-prod.");
    const approve = page.getByRole("button", { name: "Approve", exact: true });
    await expectOnScreen(approve);
    await inspect("release");
    if (!isLast) return;
    await click(approve);
    await expectText(".track", "by reviewer");
  }],
  "roll back now": [3, async (isLast) => {
    await click(cell("shop-prod").getByRole("link", { name: "shop-prod", exact: true }));
    await inspect("fleet");
    await click(page.getByRole("button", { name: "Roll back …" }));
    await expectText(".choice:has(:checked)", "removes 2 commits");
    await expectText(".choice:not(:has(:checked))", "shop:1");
    await expectOnScreen(dialog());
    await dialog().getByLabel("Reason").fill("Gift cards are charged twice");
    await inspect("rollback");
    if (!isLast) return;
    await click(page.getByRole("button", { name: "Roll back shop-prod" }));
    await expectText(".banner", "back to shop:2 by reviewer: Gift cards are charged twice");
  }],
  "show only my services": [1, async () => {
    await open("/?filter=nothing");
    await expectText(".list-position", "No matches");
    await page.getByRole("searchbox", { name: "Filter" }).fill("Search");
    await click(page.getByRole("button", { name: "Filter" }));
    await expectText(".list-position", "1–1 of 1");
    await cell("search-prod").waitFor();
    if (await cell("shop-prod").count()) problems.push("the filter left shop-prod on the board");
    await inspect("filtered");
  }],
  "who did this": [1, async (isLast) => {
    await click(page.getByRole("link", { name: "Activity" }));
    await expectText(".events", isLast ? "reviewer" : "shop");
    await inspect("activity");
  }],
};

try {
  await open("/sign-in");
  await page.getByLabel("Token").fill(process.env.TOKEN);
  await page.getByRole("button", { name: "Sign in" }).click();
  await page.getByRole("button", { name: "Sign out" }).waitFor();
  for (const [round, [width, height, colorScheme]] of SCREENS.entries()) {
    screen = `${width}-${colorScheme}`;
    await page.setViewportSize({ width, height });
    await page.emulateMedia({ colorScheme });
    for (const name of OTHER_PAGES) {
      await open(`/${name}`);
      await inspect(name);
    }
    for (const [question, [limit, answer]] of Object.entries(STORIES)) {
      clicks = 0;
      await open("/");
      await answer(round === SCREENS.length - 1);
      if (clicks > limit) problems.push(`${question}: ${clicks} clicks instead of ${limit}`);
    }
  }
} catch (error) {
  await page.screenshot({ path: `${shots}/failed.png`, fullPage: true }).catch(() => {});
  problems.push(`${page.url()}, ${screen}: ${error.stack}`);
} finally {
  await browser.close();
}
if (problems.length) {
  console.error(problems.join("\n"));
  process.exitCode = 1;
}
