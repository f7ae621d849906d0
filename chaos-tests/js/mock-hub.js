// A Hugging Face hub on loopback. Every repository has the revisions `main`, `v1` and `v2`.

import { createHash } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";

const sha1 = (text) => createHash("sha1").update(text).digest("hex");
const REVISIONS = ["main", "v1", "v2"];
const FILES = ["model.bin", "notes.txt"];

export const commitOf = sha1;

/** Serves until the test `t` ends, and returns its URL. Each file contains its revision's name. */
export async function startHub(t) {
  const server = createServer((request, response) => {
    const [, resource, name] = request.url.match(/\/(revision|tree|resolve)\/([^/?]+)/) ?? [];
    const revision = REVISIONS.find((known) => [known, commitOf(known)].includes(name));
    if (!revision) return response.writeHead(404, { "x-error-code": "RevisionNotFound" }).end();
    const size = revision.length;
    const tree = FILES.map((path) => ({ type: "file", path, size, oid: sha1(`blob ${size}\0${revision}`) }));
    const json = { revision: { sha: commitOf(revision) }, tree }[resource];
    response.end(json ? JSON.stringify(json) : revision);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  return `http://127.0.0.1:${server.address().port}`;
}
