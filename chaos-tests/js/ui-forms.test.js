// What the page's forms report, and what their confirmations act on.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { test } from "node:test";
import { MARKUP, button, buttons, inspect, isInView, link, open, rowOf, see } from "./browser.js";
import { Cluster, eventually } from "./cluster.js";

const pinOf = async (cluster, name) => JSON.parse(await cluster.ctl("pin", "get", name, "--json"));

test("results and warnings stay until they are read or false, and come into view", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1 });
  for (let i = 0; i < 2; i++) await cluster.addNode();
  const first = cluster.source("first", 1);
  writeFileSync(`${first}/notes.json`, "{}");
  await cluster.ctl("pin", "create", "chat", first, "--all", "--include=*.json", "--watch");
  const { page, region, step, dialog, fill, visit, confirm } = await open(
    t,
    cluster,
    await cluster.leader(),
    "#pin=chat",
  );

  await step("an update's warning outlasts the switch, and goes with the view", async () => {
    await button(dialog, "Update").click();
    await fill({ Source: cluster.source("second", 1), Include: "" });
    await button(dialog, "Update pin").click();
    await see(rowOf(region("Versions"), "second"), "current");
    await cluster.ctl("pin", "update", "chat", "--priority=3");
    await see(dialog, "Priority");
    assert.match(await page.locator("#note").textContent(), /drops the filters/);
    await page.keyboard.press("Escape");
    await link(region("Pins"), "chat").click();
    await region("Versions").waitFor();
    assert.equal(await page.locator("#note").textContent(), "");
    await page.keyboard.press("Escape");
  });

  await step("an error that belongs to no field, and the button, come into view", async () => {
    for (const [keep, width, height] of [
      [4, 390, 600],
      [5, 1366, 625],
    ]) {
      await page.setViewportSize({ width, height });
      await button(rowOf(region("Pins"), "chat"), "Update").click();
      await fill({ Source: first });
      assert.ok(await isInView(button(dialog, "Update pin")));
      await cluster.ctl("pin", "update", "chat", `--keep=${keep}`);
      await page.keyboard.press("Enter");
      await see(dialog.getByRole("alert"), "changed in the meantime");
      assert.ok(await isInView(dialog.getByRole("alert")));
      await page.screenshot({ path: `${process.env.SCREENSHOTS}/conflict-${width}.png` });
      await button(dialog, "Close").click();
    }
  });

  await step("the form, its preview and its result say that a held update is abandoned", async () => {
    await cluster.ctl("pin", "update", "chat", cluster.source("held", 1), "--hold", "--watch");
    await button(region("Pins"), "Promote").waitFor();
    await button(region("Pins"), "Update").click();
    await see(dialog, /The update to held@.* is held. Another source abandons it/);
    await button(dialog, "Preview").click();
    await see(dialog, "The pin would be unchanged");
    assert.doesNotMatch(await dialog.locator(".preview").textContent(), /abandons/);
    await fill({ Source: cluster.source("third", 1) });
    await button(dialog, "Preview").click();
    await see(dialog.locator(".preview"), "abandons the held update to held@");
    assert.ok(await isInView(dialog.locator(".preview")));
    await button(dialog, "Update pin").click();
    await see(page.locator("#note"), "abandons the held update to held@");
  });

  await step("a drain's verdict does not outlast jobs that end before the next poll", async () => {
    for (const name of ["a", "b", "c"])
      await cluster.ctl("distribute", cluster.source(name, 1), "--to=gpu-1:50052", "--watch");
    await visit("#node=gpu-1:50052");
    await region("Models on this node").waitFor();
    const delay = async (route) => {
      const response = await route.fetch();
      assert.ok((await response.json()).only_copies.length > 0);
      await cluster.ctl("nodes", "drain", "gpu-1:50052", "--watch");
      await route.fulfill({ response });
    };
    await page.route("**/drain", delay, { times: 1 });
    await confirm("Drain");
    await see(dialog, "Choose Check drain before you stop the node");
    await confirm("Check drain");
    await see(dialog, "the node can be stopped");
    cluster.nodes[1].process.kill("SIGKILL");
    await see(dialog, "Choose Check drain before you stop the node");
  });
});

test("what would be refused is not offered, and a confirmation acts only on what it showed", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1 });
  const { page, region, step, dialog, visit } = await open(t, cluster, await cluster.leader());
  const source = cluster.source("pinned", 1);
  const create = () => cluster.ctl("pin", "create", "chat", source, "--to=gpu-1:50052", "--watch");

  await step("nothing is distributed without a node", async () => {
    assert.ok(await button(page, "Distribute").isDisabled());
    for (let i = 0; i < 2; i++) await cluster.addNode();
    await eventually(() => button(page, "Distribute").isEnabled());
  });

  await step("a deletion is refused before its confirmation if a pin has come since the last poll", async () => {
    await cluster.ctl("distribute", source, "--all", "--watch");
    await page.route("**/models/delete", (route) => create().then(() => route.continue()), { times: 1 });
    await button(region("Models"), "Delete").click();
    await see(dialog.getByRole("alert"), "pin chat keeps");
    assert.deepEqual(await buttons(dialog), ["Close"]);
    await button(dialog, "Close").click();
  });

  await step("a pin's version can be deleted only from the nodes that the pin does not select", async () => {
    await see(rowOf(region("Models"), "pinned"), "pin chat");
    assert.deepEqual(await buttons(region("Models")), ["Verify"]);
    await link(region("Models"), "pinned").click();
    await button(rowOf(dialog, "gpu-2"), "Delete").waitFor();
    assert.deepEqual(await buttons(rowOf(dialog, "gpu-1")), []);
  });

  await step("a pin that was created again is not deleted", async () => {
    await visit("#pin=chat");
    await region("Versions").waitFor();
    await button(dialog, "Delete").click();
    await cluster.ctl("pin", "delete", "chat");
    await create();
    await button(dialog, "Delete pin").click();
    await see(dialog.getByRole("alert"), "changed or replaced meanwhile");
    assert.equal((await pinOf(cluster, "chat")).name, "chat");
  });
});

test("errors use the page's words", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1 });
  const server = createServer((_, response) => response.writeHead(404).end());
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  const origin = `http://127.0.0.1:${server.address().port}`;
  await cluster.addNode(`--allow-source=${origin}/`);
  const { page, step, dialog, fill, visit, errorOf } = await open(t, cluster, await cluster.leader());
  const valid = { Source: cluster.source("model", 1), Targets: "" };
  const refuses = async (label, value, expected) => {
    await fill({ ...valid, [label]: value });
    await button(dialog, "Preview").click();
    await see(errorOf(label), expected);
    assert.doesNotMatch(await errorOf(label).textContent(), /\/api\/|\w_\w+\/\d|u32|column \d/);
  };

  await step("in forms, where what the user typed stays as it is", async () => {
    await button(page, "Distribute").click();
    await refuses("Targets", "gpu-1:50052, gpu-1:50052", "gpu-1:50052 is named twice");
    await refuses("Source", `${origin}/big.bin`, "correct the source");
    await refuses("Source", `${cluster.dir}/sources/download_url`, "/sources/download_url");
    await button(dialog, "Close").click();
    await button(page, "Create pin").click();
    await fill({ "Pin name": "chat" });
    for (const count of ["1.5", "-1", "99999999999"]) await refuses("Number of nodes", count, "Give a whole number");
  });

  await step("in links to things that do not exist", async () => {
    for (const kind of ["job", "pin", "node"]) {
      for (const name of ["nosuch", "gpu-9:1", MARKUP]) {
        await visit(`#${kind}=${encodeURIComponent(name)}`);
        await see(dialog.getByRole("alert"), `There is no ${kind} “${name}”.`);
      }
    }
  });
});

test("a restored pin waits for a confirmation, which shows what the nodes link", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 1 });
  await cluster.addNode();
  const [old, backup] = [cluster.source("old", 1), `${cluster.dir}/backup.mcb`];
  await cluster.ctl("pin", "create", "chat", old, "--all", "--watch");
  await cluster.ctl("cluster", "snapshot", "save", backup);
  await cluster.ctl("pin", "update", "chat", cluster.source("new", 1), "--watch");
  await cluster.restore(backup);
  await eventually(async () => (await pinOf(cluster, "chat")).unconfirmed.links.length > 0);
  const { page, faults, region, dialog } = await open(t, cluster, await cluster.leader());
  await see(region("Pin health").locator(".badge.bad"), "1 unconfirmed");
  await see(region("Pin health"), "0 of 1");
  await button(region("Pins"), "Confirm").click();
  await see(dialog, "the backup's version, old@");
  await see(dialog, /new@.* is linked on gpu-1:50052/);
  await inspect(page, "pin-confirm");
  await button(dialog, "Confirm").click();
  await see(page.locator("#details").getByRole("status"), "ready");
  const linked = `${cluster.nodes[0].root}/pins/chat/current/model.bin`;
  await eventually(() => readFileSync(linked).equals(readFileSync(`${old}/model.bin`)));
  assert.deepEqual(faults, []);
});
