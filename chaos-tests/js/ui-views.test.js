// How the page shows what is stopped or unknown, and the use, cost and space of models.

import assert from "node:assert/strict";
import { closeSync, openSync } from "node:fs";
import { test } from "node:test";
import { button, buttons, inspect, link, open, rowOf, see } from "./browser.js";
import { Cluster } from "./cluster.js";

const fact = (scope, name) => scope.locator(`dl > [data-key="${name}"] dd`);

test("what is stopped or unknown is shown as that", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 3, flags: ["--node-grace-s=8s"] });
  await cluster.addNode("--download-limit=2MiB/s");
  await cluster.addNode("--download-limit=2MiB/s");
  const home = await cluster.leader();
  const { page, region, step, dialog, visit } = await open(t, cluster, home);
  const source = cluster.source("slow", 200);
  const start = async (id, ...targets) => {
    await cluster.ctl("distribute", source, ...targets, `--job-id=${id}`);
    await see(rowOf(region("Jobs"), id), /MiB of/);
  };

  await step("a canceled job's copies are stopped, also while another node gets the model", async () => {
    await start("first", "--all");
    assert.deepEqual(await buttons(region("Models")), []);
    await cluster.ctl("jobs", "cancel", "first");
    await see(rowOf(region("Jobs"), "first"), "Stopped before it finished");
    assert.deepEqual(await buttons(region("Models")), ["Delete"]);
    await start("second", "--to=gpu-1:50052");
    await link(region("Models"), "slow").click();
    await see(rowOf(dialog, "gpu-1"), "acquiring");
    await see(rowOf(dialog, "gpu-2"), "stopped");
    await cluster.ctl("jobs", "cancel", "second");
    await visit("#node=gpu-2:50052");
    await see(region("Models on this node"), "stopped");
    await button(region("Models on this node"), "Delete").click();
    await see(dialog, "This copy is incomplete");
    await visit("#");
  });

  await step("a job whose model is deleted cannot be retried", async () => {
    await button(region("Jobs"), "Retry").waitFor();
    await button(region("Models"), "Delete").click();
    await see(dialog, "No node has a complete copy");
    await button(dialog, "Delete").click();
    await see(page, "No models yet");
    assert.deepEqual(await buttons(region("Jobs")), []);
    assert.equal(await region("Jobs").getByText("Actions").count(), 0);
  });

  await step("a down node's copies are called the same everywhere, and its free space is unknown", async () => {
    await cluster.ctl("distribute", cluster.source("small", 1), "--all", "--watch");
    cluster.nodes[1].process.kill("SIGKILL");
    await page.getByRole("img", { name: "1 node down, 1 staged" }).waitFor();
    assert.doesNotMatch(await rowOf(region("Nodes"), "gpu-2").textContent(), /free/);
    await link(region("Models"), "small").click();
    await see(rowOf(dialog, "gpu-2").locator(".badge.warn"), "node down");
    await link(dialog, "gpu-2").click();
    await see(region("Models on this node").locator(".badge.warn"), "node down");
    await inspect(page, "node-down");
    await visit("#");
  });

  await step("without a quorum, progress and use are unknown", async () => {
    await start("third", "--to=gpu-1:50052");
    await inspect(page, "running");
    for (const master of cluster.masters) if (master !== home) master.process.kill("SIGKILL");
    await see(page.getByRole("alert"), "No quorum");
    await see(rowOf(region("Jobs"), "third"), "Progress unknown");
    await see(rowOf(region("Models"), "small"), "unknown");
    await link(region("Jobs"), "third").click();
    await see(region("Placements"), "last seen acquiring");
    assert.equal(await dialog.getByRole("progressbar").count(), 0);
    assert.doesNotMatch(await page.locator("body").textContent(), /\b0 B of/);
  });
});

test("a job's source and cost, a model's use, and whether a model fits", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1 });
  await cluster.addNode("--max-store-size=12MiB", "--evict");
  await cluster.addNode("--max-store-size=12MiB");
  const { page, region, step, dialog, fill } = await open(t, cluster, await cluster.leader());
  const file = `file://${cluster.source("first", 8)}/model.bin`;

  await step("a finished job shows its source as it was typed, and what it cost", async () => {
    await button(page, "Distribute").click();
    await fill({ Source: file, "Model name": "first" });
    await button(dialog, "Preview").click();
    await see(dialog, "There is space on 2 of 2 nodes");
    await button(dialog, "Start job").click();
    await see(fact(region("Cost"), "From the source"), "8.0 MiB");
    await see(fact(region("Cost"), "From peers"), /\d MiB/);
    await see(fact(region("Cost"), "Across zones"), "unknown");
    await see(fact(region("Cost"), "Slowest node"), /gpu-\d:50052, [\d.]+ s/);
    assert.equal(await fact(dialog, "Source").textContent(), file);
    await inspect(page, "job-cost");
    await link(dialog, "first@").click();
    await fact(dialog, "Kept by").waitFor();
    assert.equal(await fact(dialog, "Source").textContent(), file);
    await page.keyboard.press("Escape");
    await see(region("Jobs"), /16.0 MiB in [\d.]+ s/);
  });

  await step("a preview says where the model does not fit, and what it would evict", async () => {
    await button(page, "Distribute").click();
    await fill({ Source: cluster.source("second", 8) });
    await button(dialog, "Preview").click();
    await see(dialog, /It does not fit. There is space on 1 of 2 nodes. gpu-2:50052 lacks [\d.]+ MiB/);
    await see(dialog, /Evicts first@.*, 8.0 MiB, from gpu-1:50052/);
    await inspect(page, "fit");
    await button(dialog, "Close").click();
  });

  await step("a copy that a process has open is in use, which keeps its version", async () => {
    const [model] = JSON.parse(await cluster.ctl("models", "--json")).models;
    const descriptor = openSync(`${model.placements[0].local_path}/model.bin`);
    t.after(() => closeSync(descriptor));
    // The question has the nodes sample their use immediately.
    await button(region("Models"), "Delete").click();
    await see(dialog, "in use on gpu-1:50052");
    await button(dialog, "Close").click();
    await see(rowOf(region("Models"), "first"), "now, on 1 node");
    await link(region("Models"), "first").click();
    await see(fact(dialog, "Kept by"), "in use on gpu-1:50052");
    await see(rowOf(dialog, "gpu-1"), /^now$/);
    await inspect(page, "model-use");
    await page.keyboard.press("Escape");
  });

  await step("each symbol of the legend stays beside its name", async () => {
    await page.setViewportSize({ width: 390, height: 800 });
    const heights = await page.locator("#legend > *").evaluateAll((all) => all.map((entry) => entry.offsetHeight));
    assert.deepEqual(heights, Array(5).fill(18));
  });
});
