// Follows the link of a message on a desktop and a phone, and finds the cause without a click.
// Arguments: the link, the folder and name for screenshots, and pairs of a selector and its text.
import { browser, expectText, inspectScreen, page, problems } from "./screens.mjs";

const [link, shots, name, ...expected] = process.argv.slice(2);
try {
  await page.goto(new URL("/sign-in", link).href);
  await page.getByLabel("Token").fill(process.env.TOKEN);
  await page.getByRole("button", { name: "Sign in" }).click();
  await page.getByRole("button", { name: "Sign out" }).waitFor();
  for (const [width, height] of [[1440, 900], [390, 844]]) {
    await page.setViewportSize({ width, height });
    await page.goto(link);
    for (let at = 0; at < expected.length; at += 2) await expectText(expected[at], expected[at + 1]);
    await page.locator("a[data-embed]").waitFor({ state: "detached" });
    await inspectScreen(shots, `${name}-${width}`);
  }
} catch (error) {
  await page.screenshot({ path: `${shots}/failed.png`, fullPage: true }).catch(() => {});
  problems.push(`${page.url()}: ${error.stack}`);
} finally {
  await browser.close();
}
if (problems.length) {
  console.error(problems.join("\n"));
  process.exitCode = 1;
}
