// Uses the embedded page in headless Chromium, against real masters and nodes.

import axe from "axe-core";
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { generateKeyPairSync } from "node:crypto";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { chromium } from "playwright-core";
import { Cluster, DEADLINE_MS, binary, eventually } from "./cluster.js";

const MARKUP = '<img src=x onerror="alert(1)">';

/** Opens the page, and collects in `faults` what must never happen. */
async function open(t, cluster, master) {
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
  page.on(
    "request",
    (request) => cluster.masters.some(({ url }) => request.url().startsWith(url)) || faults.push(request.url()),
  );
  await page.goto(`${master.url}/ui`);
  page.on("framenavigated", () => faults.push("the page was reloaded"));
  const region = (name) => page.getByRole("region", { name, exact: true });
  return { page, faults, region, dialog: page.getByRole("dialog").last() };
}

const button = (scope, name) => scope.getByRole("button", { name, exact: true }).first();
const see = (scope, text) => scope.getByText(text).filter({ visible: true }).first().waitFor();
const rowOf = (scope, hasText) => scope.getByRole("row").filter({ hasText }).first();

/** Saves a screenshot and checks accessibility. */
async function inspect(page, name) {
  await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}.png`, fullPage: true });
  await page.evaluate(`if (!window.axe) { ${axe.source} }`);
  const { violations } = await page.evaluate('axe.run({ runOnly: ["wcag2a", "wcag2aa"] , preload: false })');
  assert.deepEqual(
    violations.map(({ nodes }) => `${nodes[0].html}: ${nodes[0].failureSummary}`),
    [],
  );
}

test("a cluster with TLS and tokens", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 3, secure: true });
  const home = await cluster.leader();
  const { page, faults, region, dialog } = await open(t, cluster, home);
  const signIn = async (token) => {
    await page.getByLabel("Token").fill(token);
    await page.keyboard.press("Enter");
  };
  const jobIs = (status) => see(dialog.getByRole("status"), status);
  const percent = async () => Number(await dialog.getByLabel("Job progress").getAttribute("aria-valuenow"));
  // Each step builds on the previous one, so the first failure ends the test.
  const step = async (name, body) => {
    console.log(`  ${name}`);
    await body().catch(async (error) => {
      await page.screenshot({ path: `${process.env.SCREENSHOTS}/failure.png`, fullPage: true });
      throw error;
    });
    assert.deepEqual(faults, []);
  };

  await step("sign-in, the read role, empty states and revocation", async () => {
    await signIn("wrong");
    await see(page, "The token is not valid");
    await inspect(page, "sign-in");
    await signIn(await cluster.ctl("token", "create", "viewer", "--role=read"));
    for (const list of ["jobs", "models", "pins", "nodes"]) await see(page, `No ${list} yet`);
    assert.ok(await button(page, "Distribute").isDisabled());
    await inspect(page, "empty");
    await cluster.ctl("token", "revoke", "viewer");
    await see(page, "has been revoked");
    await signIn(await cluster.ctl("token", "create", "ops", "--role=operate"));
  });

  await cluster.addNode("--label=pool=a", "--download-limit=2MiB/s");
  await cluster.addNode("--label=pool=a", "--download-limit=2MiB/s");
  await cluster.addNode(`--label=note=${MARKUP}`, "--max-store-size=2MiB");
  const source = cluster.source("large", 48);

  await step("a job is previewed and created by keyboard", async () => {
    await button(page, "Distribute").press("Enter");
    await page.keyboard.insertText(`${source}/${MARKUP}`);
    await page.keyboard.press("Tab");
    await page.keyboard.insertText("pool=a");
    await page.keyboard.press("Enter");
    await see(dialog.getByRole("alert"), /cannot list the source.*<img/);
    await dialog.getByLabel("Source").fill(source);
    await button(dialog, "Preview").press("Enter");
    await see(dialog, "1 file, 48.0 MiB to 2 nodes");
    assert.equal(await dialog.getByRole("alert").count(), 0);
    await inspect(page, "distribute");
    await button(dialog, "Start job").press("Enter");
    await eventually(async () => (await percent()) > 0);
    await see(page.locator("#nodes"), /iB\/s/);
  });

  await step("it is followed after the leader, which served the page, is killed", async () => {
    await cluster.ctl("cluster", "transfer", String(home.id));
    home.process.kill("SIGKILL");
    assert.ok((await percent()) < 100);
    await see(page, `${home.id} down`);
    await inspect(page, "job");
    await jobIs("completed");
    await page.keyboard.press("Escape");
  });

  await step("verify and delete work through another master, and delete asks first", async () => {
    const [model] = JSON.parse(await cluster.ctl("models", "--json")).models;
    const copies = model.placements.map(({ local_path }) => `${local_path}/model.bin`);
    assert.ok(readFileSync(copies[1]).equals(readFileSync(`${source}/model.bin`)));
    await button(region("Models"), "Delete").press("Enter");
    await inspect(page, "delete");
    await page.keyboard.press("Enter");
    await button(region("Models"), "Verify").click();
    await button(dialog, "Start job").click();
    await jobIs("completed");
    await page.keyboard.press("Escape");
    await region("Models").getByRole("button", { name: "large" }).click();
    await button(rowOf(dialog, "gpu-1"), "Delete").click();
    await button(dialog, "Delete").click();
    await eventually(() => !existsSync(copies[0]));
    assert.ok(existsSync(copies[1]));
    await button(page.locator("#details"), "Close").click();
    await button(region("Models"), "Delete").click();
    await button(dialog, "Delete").click();
    await see(page, "No models yet");
    await eventually(() => !existsSync(copies[1]));
  });

  await step("cancel and retry", async () => {
    await cluster.ctl("distribute", source, "--selector=pool=a");
    await button(region("Jobs"), "Cancel job").click();
    await button(dialog, "Cancel job").click();
    await button(rowOf(region("Jobs"), "canceled"), "Retry").click();
    await button(dialog, "Start job").click();
    await jobIs(/seeding|replicating/);
    await page.keyboard.press("Escape");
  });

  await step("failures and pins are shown, markup stays text, and updates keep the focus", async () => {
    await button(region("Models"), "Verify").focus();
    await cluster.ctl("distribute", cluster.source("small", 3), "--all", "--seed=gpu-1:50052", `--model-id=${MARKUP}`);
    await cluster.ctl("pin", "create", "chat", cluster.source("pinned", 1), "--selector=pool=a");
    await see(rowOf(region("Pins"), "chat"), "2 / 2");
    await see(region("Jobs"), "--max-store-size");
    await page.getByRole("img", { name: "1 failed, 2 staged" }).waitFor();
    for (const name of ["Jobs", "Models", "Nodes"]) await see(region(name), MARKUP);
    assert.equal(await page.locator("main img").count(), 0);
    assert.match(await page.evaluate(() => document.activeElement.closest("tr").textContent), /^large/);
    await inspect(page, "light");
    await page.emulateMedia({ colorScheme: "dark" });
    await inspect(page, "dark");
    await page.getByLabel("Jobs to show").selectOption("Failed");
    await eventually(async () => (await region("Jobs").locator("tbody tr").count()) === 1);
    await page.setViewportSize({ width: 390, height: 800 });
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390);
    await page.setViewportSize({ width: 1280, height: 900 });
  });

  await step("no quorum, no master, recovery and sign-out", async () => {
    const leader = await cluster.leader();
    cluster.masters.find((master) => master !== home && master !== leader).process.kill("SIGKILL");
    await see(page.getByRole("alert"), "No quorum");
    assert.ok(await button(page, "Distribute").isDisabled());
    await inspect(page, "no-quorum");
    leader.process.kill("SIGKILL");
    await see(page.getByRole("alert"), "Cannot reach the cluster");
    for (const master of cluster.masters) cluster.startMaster(master);
    await see(region("Masters"), "3 of 3");
    await button(page, "Sign out").click();
    assert.doesNotMatch(await page.content(), /gpu-1/);
    assert.equal(await page.evaluate(() => Object.values(sessionStorage).join("")), "");
  });
});

test("a model's details name its signer", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1 });
  const [source, key] = [cluster.source("signed", 1), `${cluster.dir}/release`];
  const pair = generateKeyPairSync("ec", { namedCurve: "P-256" });
  writeFileSync(`${key}.key`, pair.privateKey.export({ type: "sec1", format: "pem" }));
  writeFileSync(`${key}.pub`, pair.publicKey.export({ type: "spki", format: "pem" }));
  const tool = execFileSync("scripts/test-sources.sh", ["model-signing"], { encoding: "utf8" }).trim();
  execFileSync(tool, ["sign", "key", source, `--private_key=${key}.key`, `--signature=${source}/model.sig`]);
  await cluster.addNode(`--trusted-key=${key}.pub`);
  await cluster.ctl("distribute", source, "--all", "--watch");
  const { page, faults, region, dialog } = await open(t, cluster, await cluster.leader());
  await region("Models").getByRole("button", { name: "signed" }).click();
  await see(dialog, "signed by release (sha256:");
  await inspect(page, "signer");
  assert.deepEqual(faults, []);
});

test("1,000 nodes, without tokens", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1 });
  const [master] = cluster.masters;
  const size = 2 ** 30;
  cluster.spawn(binary("examples/simulated_nodes"), [master.rpc, 1000, size]);
  const { page, faults, region, dialog } = await open(t, cluster, master);
  await see(region("Fleet"), "1,000 nodes");
  const ids = (await (await fetch(`${master.url}/api/v1/nodes`)).json()).nodes.map(({ node_id }) => node_id);
  for (let index = 0; index < 22; index++) {
    const model = { model_id: `model-${10 + index}`, revision: "r1", format: "bin", provider: "test" };
    const files = [
      {
        path: "model.bin",
        size_bytes: size,
        download_url: `${cluster.dir}/unread`,
        chunk_layout: { chunk_size_bytes: size, chunk_count: 1 },
      },
    ];
    const target_nodes = index === 0 ? ids : ids.slice(index * 40, index * 40 + 5);
    const response = await fetch(`${master.url}/api/v1/model-distribution/jobs`, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({
        model,
        manifest: { ...model, total_size_bytes: size, files },
        seed_node_id: target_nodes[0],
        target_nodes,
      }),
    });
    assert.equal(response.status, 201, await response.text());
    if (index === 0) await page.getByRole("img", { name: "1,000 staged" }).waitFor();
  }
  await see(region("Models"), "1–20 of 22");
  await inspect(page, "1000-nodes");
  const elements = await page.locator("*").count();
  assert.ok(elements < 2500, `${elements} elements`);
  const redrawMs = await page.evaluate(async () => {
    const { redraw } = await import("./state.js");
    const start = performance.now();
    for (let i = 0; i < 10; i++) redraw();
    return (performance.now() - start) / 10;
  });
  const { length } = await (await fetch(`${master.url}/api/v1/overview?limit=20`)).text();
  t.diagnostic(`${elements} elements, ${redrawMs.toFixed(0)} ms per redraw, ${length} bytes per overview`);

  await button(region("Nodes"), "Next").click();
  await see(region("Nodes"), "26–50 of 1,000");
  await page.getByLabel("Filter nodes").fill(ids[987]);
  assert.deepEqual(await region("Nodes").locator("td:first-child").allTextContents(), [ids[987]]);
  await button(region("Models"), "Next").click();
  await see(region("Models"), "model-31");
  await page.getByLabel("Filter models").fill("MODEL-10");
  await region("Models").getByRole("button", { name: "model-10" }).click();
  await see(dialog, "1–12 of 1,000");
  assert.deepEqual(faults, []);
});

test("only the masters' origins may read responses, and the page has a strict policy", async (t) => {
  const [{ url, http }] = (await new Cluster().start(t, { masters: 1 })).masters;
  for (const origin of [url, "http://127.0.0.1:1", `${url}.example`, "null"]) {
    for (const method of ["GET", "OPTIONS"]) {
      const { headers } = await fetch(`${url}/api/v1/overview`, { method, headers: { origin } });
      assert.equal(headers.get("access-control-allow-origin"), origin === url ? url : null);
    }
  }
  const policy = (await fetch(`${url}/ui/`)).headers.get("content-security-policy");
  assert.match(policy, new RegExp(`^default-src 'none'; script-src 'self';.*connect-src 'self' ${http}$`));
  assert.equal((await fetch(`${url}/ui/missing.js`)).status, 404);
  assert.equal((await fetch(`${url}/api/v1/overview?offset=-1`)).status, 400);
});
