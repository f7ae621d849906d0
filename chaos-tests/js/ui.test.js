// Uses the embedded page in headless Chromium, against real masters and nodes.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { generateKeyPairSync } from "node:crypto";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { MARKUP, button, inspect, link, open, rowOf, see } from "./browser.js";
import { Cluster, binary, eventually } from "./cluster.js";
import { commitOf, startHub } from "./mock-hub.js";

test("a cluster with TLS and tokens", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 3, secure: true });
  const home = await cluster.leader();
  const { page, region, signIn, step, dialog } = await open(t, cluster, home);
  const jobIs = (status) => see(dialog.getByRole("status"), status);
  const percent = async () => Number(await dialog.getByLabel("Job progress").getAttribute("aria-valuenow"));

  await step("sign-in, the read role, empty states and revocation", async () => {
    await signIn("wrong");
    await see(page, "the token is unknown");
    await inspect(page, "sign-in");
    await signIn(await cluster.ctl("token", "create", "viewer", "--role=read"));
    for (const list of ["jobs", "models", "pins", "nodes"]) await see(page, `No ${list} yet`);
    assert.deepEqual(await page.getByRole("button").allTextContents(), ["Sign out"]);
    await inspect(page, "empty");
    await cluster.ctl("token", "revoke", "viewer");
    await see(page, "was revoked");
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
    await see(page.locator("#summary > .notice"), "Degraded");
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
    await link(region("Models"), "large").click();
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
    await link(region("Models"), "large").focus();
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
  });

  await step("a pin is deleted through another master", async () => {
    await link(region("Pins"), "chat").click();
    await button(dialog, "Delete").click();
    await see(dialog, "its links on 2 nodes");
    await button(dialog, "Delete pin").click();
    await see(page, "No pins yet");
    assert.equal(await page.getByRole("dialog").count(), 0);
  });

  await step("without a quorum nothing looks live; then no master, recovery and sign-out", async () => {
    const leader = await cluster.leader();
    await page.setViewportSize({ width: 1280, height: 400 });
    await rowOf(region("Nodes"), "gpu-3").scrollIntoViewIfNeeded();
    cluster.masters.find((master) => master !== home && master !== leader).process.kill("SIGKILL");
    await see(page.getByRole("alert"), "No quorum");
    await see(page, /the last update was \d+ s ago/);
    const { y } = await page.locator("#notices").boundingBox();
    assert.ok(y >= 0 && y < 100 && (await page.evaluate(() => scrollY)) > 400, `the notice is at ${y}`);
    assert.deepEqual(await region("Nodes").locator(".badge").allTextContents(), Array(3).fill("last seen up"));
    assert.equal(await page.locator("#nodes .good, #summary .good").count(), 0);
    assert.doesNotMatch(await page.locator("main").textContent(), /iB free/);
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

test("two teams: links, pins, reasons for waiting, nodes and scoped tokens", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1, secure: true });
  cluster.env.HF_ENDPOINT = await startHub(t);
  const options = ["--label=pool=a", "--allow-source=hf://", "--max-transfers=1", "--download-limit=2MiB/s"];
  for (let i = 0; i < 2; i++) await cluster.addNode(...options);
  const token = (name, ...args) => cluster.ctl("token", "create", name, ...args);
  const ops = await token("ops", "--role=operate");
  const alice = await token("alice", "--role=operate", "--models=team-a/*", "--sources=hf://team-a/", "--expires=30d");
  const { page, region, signIn, step, dialog, visit } = await open(
    t,
    cluster,
    await cluster.leader(),
    "#node=gpu-1:50052",
  );
  const fragment = () => new URL(page.url()).hash;
  const close = () => button(dialog, "Close").click();
  const switchTo = async (secret) => {
    await button(page, "Sign out").click();
    await signIn(secret);
  };
  const linked = (file) => `${cluster.nodes[1].root}/pins/chat/current/${file}`;
  const isLinked = (revision) => eventually(() => readFileSync(linked("model.bin"), "utf8") === revision);
  const settings = async () => JSON.parse(await cluster.ctl("pin", "get", "chat", "--json")).settings;

  await step("a link survives the sign-in, and a scoped token creates a pin at a revision", async () => {
    await signIn(alice);
    await see(dialog, "pool=a");
    assert.deepEqual(await dialog.getByRole("button").allTextContents(), ["Close"]);
    await page.keyboard.press("Escape");
    await see(page, "sees only the models team-a/*");
    await see(page, "expires in 30 d");
    await button(page, "Create pin").click();
    const values = { "Pin name": "chat", Source: "hf://team-a/chat@main", Revision: "v1", Exclude: "*.txt" };
    for (const [label, value] of Object.entries(values)) await dialog.getByLabel(label).fill(value);
    await dialog.getByLabel("Targets").fill("pool=a");
    await button(dialog, "Create pin").click();
    await see(dialog.getByRole("alert"), "names the revision main, but Revision is v1");
    await dialog.getByLabel("Source").fill("hf://team-a/chat");
    await button(dialog, "Preview").click();
    await see(dialog, `would be created: team-a/chat@${commitOf("v1")}`);
    await inspect(page, "pin-create");
    await button(dialog, "Create pin").click();
    await isLinked("v1");
    assert.equal(fragment(), "#pin=chat");
  });

  await step(
    "an update keeps the other settings and the filters, and refuses to undo a concurrent change",
    async () => {
      await see(dialog.getByRole("status"), "ready");
      await button(dialog, "Update").click();
      await cluster.ctl("pin", "update", "chat", "--priority=4", "--seeds=2", "--keep=3");
      const before = await settings();
      await dialog.getByLabel("Revision").fill("v2");
      await button(dialog, "Update pin").click();
      await see(dialog.getByRole("alert"), "Give the source too");
      await dialog.getByLabel("Source").fill("hf://team-a/chat");
      await inspect(page, "pin-update");
      await button(dialog, "Update pin").click();
      await see(dialog.getByRole("alert"), "was changed in the meantime. Versions to keep is now 3");
      assert.equal(await dialog.getByLabel("Revision").inputValue(), "v2");
      await button(dialog, "Update pin").click();
      await isLinked("v2");
      assert.deepEqual(await settings(), before);
      assert.ok(!existsSync(linked("notes.txt")));
    },
  );

  await step("Revision selects a commit in every form of a hub or registry source", async () => {
    for (const [source, revision, expected] of [
      ["hf://o/m/onnx", "refs/pr/1", { source: "hf://o/m@refs%2Fpr%2F1/onnx" }],
      ["hf://o/m@refs/pr/1/onnx", "refs/pr/1", { source: "hf://o/m@refs/pr/1/onnx" }],
      ["https://hf.co/o/m.git", "v1", { source: "https://hf.co/o/m/tree/v1" }],
      ["https://hf.co/o/m/tree/v1/onnx", "v1", { source: "https://hf.co/o/m/tree/v1/onnx" }],
      ["oci://r:5000/o/m/", "v1", { source: "oci://r:5000/o/m:v1" }],
      ["oci://r:5000/o/m:v1", "v1", { source: "oci://r:5000/o/m:v1" }],
      ["oci://r/m", "sha256:0a", { source: "oci://r/m@sha256:0a" }],
      ["s3://o/m", "v1", { source: "s3://o/m", revision: "v1" }],
    ]) {
      const values = { source, revision, include: "", exclude: "" };
      const request = await page.evaluate(async (given) => (await import("./fields.js")).parseContent(given), values);
      assert.deepEqual([request.source, request.model.revision], [expected.source, expected.revision]);
    }
  });

  await step("rollback and history", async () => {
    await button(rowOf(region("Versions"), "previous"), "Roll back").click();
    await button(dialog, "Roll back").click();
    await isLinked("v1");
    await see(rowOf(region("History"), "rolled back"), "alice");
    await inspect(page, "pin");
    await close();
    await see(region("Jobs"), "pin by alice");
  });

  await step("a queued job says why, and another team's job stays hidden", async () => {
    const slow = cluster.source("slow", 160);
    await cluster.ctl("distribute", slow, "--all", "--model-id=team-b/secret", "--job-id=secret-job");
    await eventually(async () => {
      const { placements } = JSON.parse(await cluster.ctl("jobs", "get", "secret-job", "--json"));
      return placements.every(({ staged_bytes }) => staged_bytes > 0);
    });
    await button(page, "Distribute").click();
    await dialog.getByLabel("Source").fill("hf://team-a/embed");
    await dialog.getByLabel("Revision").fill("v2");
    await button(dialog, "Start job").click();
    await see(region("Waiting"), "--max-transfers");
    await see(dialog, `team-a/embed@${commitOf("v2")}`);
    const queued = fragment();
    await close();
    await inspect(page, "scoped");
    assert.doesNotMatch(await page.content(), /secret/);
    await visit("#job=secret-job");
    await see(dialog.getByRole("alert"), "secret-job");
    assert.doesNotMatch(await page.content(), /team-b/);
    await close();

    await switchTo(ops);
    await see(rowOf(region("Jobs"), "team-a/embed"), "behind secret-job");
    await inspect(page, "waiting");
    await visit(queued);
    await see(dialog, "alice");
    await inspect(page, "job-queued");
    await link(region("Waiting"), "secret-job").press("Enter");
    await see(region("Waiting"), "--download-limit");
    await see(region("Placements"), /\d (s|min) left/);
    assert.ok(await dialog.evaluate((element) => element.contains(document.activeElement)));
    await inspect(page, "job-limited");
  });

  await step("drain and undrain", async () => {
    await link(region("Placements"), "gpu-2").click();
    await see(rowOf(region("Models on this node"), "team-a/chat"), "staged");
    await button(dialog, "Drain").click();
    await button(dialog, "Drain").click();
    await see(dialog, "do not stop the node yet");
    await see(dialog.getByRole("status"), "draining");
    await inspect(page, "node");
    await button(dialog, "Undrain").click();
    await button(dialog, "Undrain").click();
    await see(dialog.getByRole("status"), "up");
  });

  await step("back, forward, filters and broken links", async () => {
    await page.goBack();
    await see(dialog, "Job secret-job");
    await page.goForward();
    await see(dialog, "Node gpu-2:50052");
    await close();
    await page.getByLabel("Filter nodes").pressSequentially("gpu-2");
    await page.getByLabel("Jobs to show").selectOption("Failed");
    assert.equal(fragment(), "#jobs=failed&nodes=gpu-2");
    await page.goBack();
    await see(region("Jobs"), "secret-job");
    await page.goBack();
    await see(region("Nodes"), "gpu-1");
    assert.equal(await page.getByLabel("Filter nodes").inputValue(), "");
    await visit(await link(region("Models"), "team-a/embed").getAttribute("href"));
    await see(dialog, "2 files");
    for (const kind of ["job", "pin", "node", "model"]) {
      await visit(`#${kind}=${encodeURIComponent(MARKUP)}%&sort=constructor&jobs=x`);
      await see(dialog.getByRole("heading"), new RegExp(kind === "model" ? "^<img" : `^${kind} <img`, "i"));
      await dialog.locator(".notice").filter({ visible: true }).first().waitFor();
    }
    await close();
    assert.equal(await page.getByRole("alert").count(), 0);
  });

  await step(
    "tokens without sources or the operate role are offered less, and an expired one is signed out",
    async () => {
      await switchTo(await token("no-sources", "--role=operate", "--models=team-a/*"));
      await see(page, "cannot download");
      assert.equal(await page.getByRole("button", { name: /Distribute|Create pin/ }).count(), 0);
      await link(region("Pins"), "chat").click();
      await button(dialog, "Update").click();
      assert.equal(await dialog.getByLabel("Source").count(), 0);
      await dialog.getByLabel("Versions to keep").fill("4");
      await button(dialog, "Update pin").click();
      await eventually(async () => (await settings()).keep === 4);
      await page.locator("dialog form").waitFor({ state: "detached" });
      await close();
      await switchTo(await token("bob", "--role=operate", "--models=team-b/*,team-a/chat"));
      await link(region("Pins"), "chat").click();
      await see(dialog, "This pin is not your team's");
      assert.deepEqual(await dialog.getByRole("button").allTextContents(), ["Close"]);
      await close();
      await switchTo(await token("reader", "--role=read", "--models=team-a/*"));
      await link(region("Pins"), "chat").click();
      await see(region("Versions"), "previous");
      assert.deepEqual(await dialog.getByRole("button").allTextContents(), ["Close"]);
      await close();
      await switchTo(await token("brief", "--role=read", "--expires=3s"));
      await see(page.getByRole("alert"), "token 'brief' expired");
    },
  );
});

test("a pin with an owner has no actions, and a blocked drain names the model", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1 });
  await cluster.addNode();
  const master = await cluster.leader();
  const response = await fetch(`${master.url}/api/v1/pins`, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify({ name: "chat", owner: "k8s", source: cluster.source("only", 1), settings: { count: 1 } }),
  });
  assert.ok(response.ok, await response.text());
  const { page, faults, dialog } = await open(t, cluster, master, "#pin=chat");
  await see(dialog.getByRole("status"), "ready");
  await see(dialog, "Managed by k8s");
  assert.deepEqual(await dialog.getByRole("button").allTextContents(), ["Close"]);
  await page.evaluate(() => (location.hash = "#node=gpu-1:50052"));
  await button(dialog, "Drain").click();
  await button(dialog, "Drain").click();
  await see(dialog, "do not stop the node yet");
  await see(dialog, /Blocked by only@/);
  await inspect(page, "drain-blocked");
  assert.deepEqual(faults, []);
});

test("the page leads with the health of pins, folds retries and promotes a held update", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1 });
  for (const flags of [[], [], ["--max-store-size=3MiB"], ["--download-limit=2MiB"]]) await cluster.addNode(...flags);
  const pin = (command, name, source, ...flags) => cluster.ctl("pin", command, name, source, ...flags);
  await pin("create", "chat", cluster.source("chat-v1", 1), "--to=gpu-1:50052,gpu-2:50052", "--watch");
  await pin("update", "chat", cluster.source("chat-v2", 2), "--hold", "--watch");
  await pin("create", "large", cluster.source("large", 8), "--to=gpu-2:50052,gpu-3:50052", "--max-attempts=1");
  await pin("create", "slow", cluster.source("slow", 96), "--to=gpu-4:50052");
  await cluster.ctl("nodes", "cordon", "gpu-1:50052");
  const { page, faults, region, dialog } = await open(t, cluster, await cluster.leader());
  await see(region("Pin health"), "1 ready to promote");
  await see(rowOf(region("Pins"), "slow"), /of 96.0 MiB .* left/);
  await see(region("Jobs"), "earlier failure");
  await see(rowOf(region("Nodes"), "gpu-1"), "cordoned");
  assert.deepEqual(await region("Models").locator("th .cells > span").allTextContents(), ["1", "2", "3", "4"]);
  await inspect(page, "pins-first");
  await button(region("Pins"), "Promote").press("Enter");
  await button(dialog, "Promote").click();
  await see(rowOf(region("Versions"), "chat-v2"), "current");
  assert.deepEqual(faults, []);
});

test("stale verdicts go, forms keep their values, and actions can be undone", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1 });
  cluster.env.HF_ENDPOINT = await startHub(t);
  for (let i = 0; i < 3; i++) await cluster.addNode("--allow-source=hf://", "--download-limit=2MiB/s");
  const master = await cluster.leader();
  const { page, region, step, dialog, visit, fill, confirm, errorOf } = await open(t, cluster, master);
  const pin = async (name) => JSON.parse(await cluster.ctl("pin", "get", name, "--json"));

  await step("a drain's verdict goes when the other copy does, and the last copy is called that", async () => {
    const source = cluster.source("shared", 1);
    await cluster.ctl("distribute", source, "--revision=r1", "--to=gpu-1:50052,gpu-2:50052", "--watch");
    await visit("#node=gpu-1:50052");
    await confirm("Drain");
    // The first check has the other copy reread.
    await eventually(async () => {
      await confirm("Check drain");
      return dialog
        .getByText("the node can be stopped")
        .waitFor({ timeout: 3000 })
        .then(() => true);
    });
    await cluster.ctl("nodes", "undrain", "gpu-1:50052");
    await dialog.getByText("can be stopped").waitFor({ state: "detached" });
    await page.keyboard.press("Escape");
    await link(region("Models"), "shared").click();
    await button(rowOf(dialog, "gpu-1"), "Delete").click();
    await see(dialog, "It stays on 1 other node");
    await cluster.ctl("models", "delete", "shared@r1", "--from=gpu-2:50052", "--yes");
    await button(dialog, "Delete").click();
    await see(dialog.getByRole("alert"), "Nothing was deleted");
    await see(dialog, "This is the last copy");
    await button(dialog, "Delete").click();
    await see(page, "No models yet");
    assert.equal(await page.getByRole("dialog").count(), 0);
  });

  await step("cordon and uncordon", async () => {
    await visit("#node=gpu-3:50052");
    await confirm("Cordon");
    await see(region("Fleet"), "1 cordoned");
    await see(region("Fleet"), "2 up");
    await confirm("Drain");
    await button(dialog, "Undrain").click();
    await see(dialog, "until you uncordon it");
    await button(dialog, "Undrain").click();
    await page.locator("dialog form").waitFor({ state: "detached" });
    await confirm("Uncordon");
    await see(region("Fleet"), "3 up");
    await page.keyboard.press("Escape");
  });

  await step("errors stand beside their fields, in the form's words", async () => {
    await button(page, "Distribute").click();
    for (const [targets, text] of [
      ["all", "Leave Targets empty for all nodes"],
      ["gpu-9:50052", "The Nodes table lists them"],
      ["pool=none", "match these labels"],
    ]) {
      await fill({ Source: "hf://team-a/chat", Targets: targets });
      await button(dialog, "Preview").click();
      await see(errorOf("Targets"), text);
      assert.doesNotMatch(await dialog.textContent(), /`|\/api\/|target_nodes|selector/);
    }
    await button(dialog, "Close").click();
    await button(page, "Create pin").click();
    const valid = {
      "Pin name": "chat",
      Source: "hf://team-a/chat",
      Targets: "",
      Weights: "",
      Include: "",
      Exclude: "",
      "Versions to keep": "",
    };
    for (const [label, value] of [
      ["Pin name", "Chat!"],
      ["Source", "hf:/team-a"],
      ["Weights", "gguf:"],
      ["Include", "*.bni"],
      ["Exclude", "[*.txt"],
      ["Versions to keep", "5000"],
    ]) {
      await fill({ ...valid, [label]: value });
      await button(dialog, "Create pin").click();
      await see(errorOf(label), /./);
      assert.doesNotMatch(await errorOf(label).textContent(), /`|--|^\//);
    }
    await inspect(page, "field-error");
    await fill({ ...valid, "Model name": "team/chat", "Number of nodes": "2" });
  });

  await step("a preview names the number of nodes, and an update keeps the model's name", async () => {
    await button(dialog, "Preview").click();
    await see(dialog, "on 2 nodes");
    await button(dialog, "Create pin").click();
    await see(dialog.getByRole("status"), "ready");
    assert.equal((await pin("chat")).max_reloading, "25%");
    await button(dialog, "Update").click();
    await fill({ Source: "hf://team-a/chat@v2", "Number of nodes": "1" });
    await button(dialog, "Preview").click();
    await see(dialog, /team\/chat@.* on 1 node$/);
    await button(dialog, "Update pin").click();
    await see(rowOf(region("Versions"), "team/chat@v2"), "current");
    await page.keyboard.press("Escape");
  });

  await step("the filter accepts every name that the page shows", async () => {
    const shown = link(region("Models"), "team/chat@v2");
    const names = [await shown.textContent(), await shown.locator("span").getAttribute("title"), "team/chat@v2"];
    for (const name of [...names, await link(region("Jobs"), "team/chat").textContent()]) {
      await page.getByLabel("Filter models").fill("none");
      await see(region("Models"), "No model matches");
      await page.getByLabel("Filter models").fill(name);
      await shown.waitFor();
      assert.equal(await link(region("Models"), "team/chat@main").count(), 0);
    }
  });

  await step("the filter accepts a pin's name", async () => {
    await cluster.ctl("pin", "create", "rerank", cluster.source("scores", 1), "--to=gpu-1:50052", "--watch");
    for (const name of ["Pin rerank", "local/scores"]) {
      await page.getByLabel("Filter models").fill("none");
      await see(region("Models"), "No model matches");
      await page.getByLabel("Filter models").fill(name);
      await link(region("Models"), "scores").waitFor();
    }
  });

  await step("a request outlasts its form, and opens nothing", async () => {
    let resolve;
    const mayGoOn = new Promise((done) => (resolve = done));
    await page.route("**/api/v1/pins", (route) => mayGoOn.then(() => route.continue()), { times: 1 });
    await button(page, "Create pin").click();
    await fill({ "Pin name": "large", Source: cluster.source("large", 96) });
    await button(dialog, "Create pin").click();
    await see(dialog, "Working…");
    await button(dialog, "Close").click();
    await see(page, "the request goes on");
    await button(page, "Distribute").click();
    resolve();
    await see(page, "Create a pin: done");
    assert.deepEqual(await page.locator("dialog[open] h2").allTextContents(), ["Distribute a model"]);
    await button(dialog, "Close").click();
    await button(page, "Show").click();
    await see(dialog, "Pin large");
    await page.keyboard.press("Escape");
  });

  await step("a pin's job says that it is retried, and deleting the pin stops it", async () => {
    await link(rowOf(region("Jobs"), "large"), "").click();
    await see(region("Placements"), "acquiring");
    const job = new URL(page.url()).hash;
    await button(dialog, "Cancel job").click();
    await see(dialog, "retries with a new job");
    await link(dialog, "pin large").click();
    await button(dialog, "Delete").click();
    await inspect(page, "pin-delete");
    await button(dialog, "Delete pin").click();
    await rowOf(region("Pins"), "large").waitFor({ state: "detached" });
    await visit(job);
    await see(dialog.getByRole("status"), "canceled");
    assert.deepEqual(await region("Placements").locator(".badge").allTextContents(), Array(3).fill("stopped"));
    assert.equal(await region("Placements").getByRole("progressbar").count(), 0);
    await page.keyboard.press("Escape");
  });

  await step("the list of jobs says that it is incomplete", async () => {
    assert.equal(await page.getByText("Older jobs are left out").count(), 0);
    const source = cluster.source("repeated", 0);
    for (let i = 0; i < 50; i++) await cluster.ctl("distribute", source, "--to=gpu-1:50052");
    const command = await region("Jobs").locator("p.muted code").textContent();
    const { jobs } = JSON.parse(await cluster.ctl(...command.split(" ").slice(1), "--json"));
    assert.ok(jobs.length > 50);
  });

  await step("a master that hangs is noticed before its requests time out", async () => {
    master.process.kill("SIGSTOP");
    await see(page.getByRole("alert"), "slow to respond");
    await see(rowOf(region("Nodes"), "gpu-1"), "last seen up");
    master.process.kill("SIGCONT");
    await see(region("Fleet"), "3 up");
  });
});

test("a pin's details show what its engines have loaded", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1 });
  await cluster.addNode();
  await cluster.ctl("pin", "create", "chat", cluster.source("only", 1), "--all", "--step=73", "--watch");
  const node = `--node-url=http://${cluster.nodes[0].http}`;
  cluster.spawn(binary("mooncakectl"), ["follow", "chat", node, "--exec=true", "--min-healthy=0s"]);
  cluster.spawn(binary("mooncakectl"), ["follow", "chat", node, "--exec=false", `--name=${MARKUP}`]);
  const { page, faults, dialog } = await open(t, cluster, await cluster.leader(), "#pin=chat");
  const engines = dialog.getByRole("region", { name: "Engines" });
  await see(rowOf(engines, "only"), "loaded");
  await see(rowOf(engines, "the command failed"), "<img");
  await see(dialog, "1 engine could not load the version");
  await see(dialog, "step 73");
  await inspect(page, "engines");
  assert.deepEqual(faults, []);
});

test("a stopped rollout is degraded, shows the good version, and can be resumed", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1 });
  for (let i = 0; i < 2; i++) await cluster.addNode();
  const deploy = (command, step, ...flags) =>
    cluster.ctl("pin", command, "chat", cluster.source(`v${step}`, 1), `--step=${step}`, ...flags);
  await deploy("create", 1, "--all", "--max-reloading=1", "--watch");
  await cluster.ctl("distribute", cluster.source("other", 1), "--all", "--watch");
  const repaired = `${cluster.dir}/repaired`;
  const load = `--exec=test "$MOONCAKE_MODEL_ID" = v1 -o -e ${repaired}`;
  for (const node of cluster.nodes) cluster.follow("chat", node, load, `--name=${MARKUP}`);
  const { page, faults, region, dialog } = await open(t, cluster, await cluster.leader());
  const [pin, grid] = [rowOf(region("Pins"), "chat"), region("Models")];
  await see(pin, "2 of 2 engines serving");
  await see(rowOf(grid, "step 1"), "good");
  assert.equal(await button(pin, "Resume").count(), 0);

  await deploy("update", 2);
  await see(pin, /Reloads have stopped.*<img/);
  await see(pin.locator(".badge.bad"), "degraded");
  await see(region("Pin health"), "0 of 1");
  await see(pin, "2 of 2 engines serving, 2 with another version");
  assert.deepEqual(await pin.getByRole("button").allTextContents(), ["Roll back", "Resume", "Update"]);
  assert.equal(await page.locator("main img, #pins .good").count(), 0);
  const rows = await grid.locator("tbody tr > :first-child").allTextContents();
  assert.match(rows.join("|"), /^Pin chat\|.*step 2.*current\|.*step 1.*previous.*good\|Other models\|other/);
  await inspect(page, "degraded");

  writeFileSync(repaired, "");
  await button(pin, "Resume").click();
  await button(dialog, "Resume").click();
  await see(rowOf(region("Versions"), "step 2"), "good");
  await see(dialog.getByRole("status"), "ready");
  await see(dialog, "2 of 2 engines serving");
  assert.deepEqual(faults, []);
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
  await link(region("Models"), "signed").click();
  await see(dialog, "signed by release (sha256:");
  await inspect(page, "signer");
  assert.deepEqual(faults, []);
});

test("1,000 nodes, without tokens", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1 });
  const [master] = cluster.masters;
  const size = 2 ** 30;
  const simulator = cluster.spawn(binary("examples/simulated_nodes"), [master.rpc, 1000, size]);
  const { page, faults, region, dialog } = await open(t, cluster, master);
  await see(region("Fleet"), "1,000 nodes");
  const ids = (await (await fetch(`${master.url}/api/v1/nodes`)).json()).nodes.map(({ node_id }) => node_id);
  const createJob = async (index, target_nodes) => {
    const model = { model_id: `model-${10 + index}`, revision: "r1", format: "bin", provider: "test" };
    const files = [
      {
        path: "model.bin",
        size_bytes: size,
        download_url: `${cluster.dir}/unread`,
        chunk_layout: { chunk_size_bytes: size, chunk_count: 1 },
      },
    ];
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
  };
  await createJob(0, ids);
  await page.getByRole("img", { name: "1,000 staged" }).waitFor();
  for (let index = 1; index < 22; index++) await createJob(index, ids.slice(index * 40, index * 40 + 5));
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
  await link(region("Models"), "model-10").click();
  await see(dialog, "1–12 of 1,000");
  await page.keyboard.press("Escape");

  simulator.kill("SIGSTOP");
  await createJob(22, ids);
  await link(rowOf(region("Jobs"), "model-32"), "").click();
  await link(region("Waiting"), /^(9\d\d|1,000) nodes/).click();
  await see(region("Placements"), "Only nodes with the reason");
  assert.ok((await region("Waiting").locator("tbody tr").count()) <= 3);
  await inspect(page, "1000-waiting");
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
