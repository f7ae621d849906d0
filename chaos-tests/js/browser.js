// Opens the embedded page in headless Chromium, and finds and checks what it shows.

import axe from "axe-core";
import assert from "node:assert/strict";
import { chromium } from "playwright-core";
import { DEADLINE_MS } from "./cluster.js";

export const MARKUP = '<img src=x onerror="alert(1)">';

/** Opens the page at a master or a load balancer, and collects in `faults` what must never happen. */
export async function open(t, cluster, server, fragment = "") {
  const browser = await chromium.launch({
    executablePath: process.env.CHROMIUM,
    args: ["--disable-gpu", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
  });
  t.after(() => browser.close());
  // The browser does not know the test's certificate authority.
  const page = await browser.newPage({ viewport: { width: 1280, height: 900 }, ignoreHTTPSErrors: true });
  page.setDefaultTimeout(DEADLINE_MS);
  const faults = [];
  page.on("pageerror", (error) => faults.push(error.stack));
  page.on("console", (message) => /Content.Security.Policy/i.test(message.text()) && faults.push(message.text()));
  // Behind a load balancer, the page must not contact the masters.
  const origins = cluster.masters.includes(server) ? cluster.masters : [server];
  page.on(
    "request",
    (request) => origins.some(({ url }) => request.url().startsWith(url)) || faults.push(request.url()),
  );
  await page.goto(`${server.url}/ui${fragment}`);
  page.on("load", () => faults.push("the page was reloaded"));
  const region = (name) => page.getByRole("region", { name, exact: true });
  const signIn = async (token) => {
    await page.getByLabel("Token").fill(token);
    await page.keyboard.press("Enter");
  };
  // Each step builds on the previous one, so the first failure ends the test.
  const step = async (name, body) => {
    console.log(`  ${name}`);
    await body().catch(async (error) => {
      await page.screenshot({ path: `${process.env.SCREENSHOTS}/failure.png`, fullPage: true });
      throw error;
    });
    assert.deepEqual(faults, []);
  };
  const dialog = page.getByRole("dialog").last();
  const visit = (fragment) => page.evaluate((hash) => (location.hash = hash), fragment);
  const fill = async (values) => {
    for (const [label, value] of Object.entries(values)) await dialog.getByLabel(label).fill(value);
  };
  /** Chooses an action of the open details, and confirms it. */
  const confirm = async (name) => {
    await button(dialog, name).click();
    await button(dialog, name).click();
    await page.locator("dialog form").waitFor({ state: "detached" });
  };
  const errorOf = (label) =>
    dialog
      .locator(".field")
      .filter({ has: page.getByLabel(label) })
      .getByRole("alert");
  return { page, faults, region, signIn, step, dialog, visit, fill, confirm, errorOf };
}

export const link = (scope, name) => scope.getByRole("link", { name }).first();
export const button = (scope, name) => scope.getByRole("button", { name, exact: true }).first();
export const see = (scope, text) => scope.getByText(text).filter({ visible: true }).first().waitFor();
export const rowOf = (scope, hasText) => scope.getByRole("row").filter({ hasText }).first();

export const buttons = (scope) => scope.getByRole("button").allTextContents();

/** Whether the element's first and last lines are on the screen, and nothing covers them. */
export const isInView = (locator) =>
  locator.evaluate((element) => {
    const { left, width, top, bottom } = element.getBoundingClientRect();
    return [top + 4, bottom - 4].every((y) => element.contains(document.elementFromPoint(left + width / 2, y)));
  });

/** The controls and statuses that are cut off, or that only scrolling sideways reveals. */
const outOfView = () =>
  [...document.querySelectorAll("button, input, a, .badge, .cell, .error, .notice")]
    .filter((element) => element.checkVisibility() && !element.closest(".id"))
    .filter((element) => {
      const limit = (element.closest(".scroll, dialog") ?? document.body).getBoundingClientRect().right;
      return element.getBoundingClientRect().right > Math.min(limit, innerWidth) + 1;
    })
    .map((element) => element.outerHTML);

/** Saves screenshots, and checks accessibility and that the view fits a phone, a tablet and a laptop. */
export async function inspect(page, name) {
  for (const width of [390, 768, 1024, 1280]) {
    await page.setViewportSize({ width, height: 900 });
    await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}-${width}.png`, fullPage: true });
    assert.deepEqual(await page.evaluate(outOfView), [], `${name} does not fit ${width} px`);
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), width);
  }
  await page.evaluate(`if (!window.axe) { ${axe.source} }`);
  const { violations } = await page.evaluate('axe.run({ runOnly: ["wcag2a", "wcag2aa"] , preload: false })');
  assert.deepEqual(
    violations.map(({ nodes }) => `${nodes[0].html}: ${nodes[0].failureSummary}`),
    [],
  );
}
