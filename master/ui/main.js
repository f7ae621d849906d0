// Connects the state to the document.

import { distribute } from "./actions.js";
import { setToken } from "./api.js";
import { byId, h, input, reveal, update } from "./dom.js";
import { closeForms } from "./forms.js";
import { jobDetails, jobList } from "./jobs.js";
import { prose } from "./messages.js";
import { legend, modelDetails, modelGrid } from "./models.js";
import { nodeDetails, nodeList } from "./nodes.js";
import { notices } from "./notices.js";
import { createPin } from "./pin-forms.js";
import { pinDetails, pinList } from "./pins.js";
import { changes, followFragment, refresh, resume, select, setFilter, signOut, state } from "./state.js";
import { summary } from "./summary.js";
import { action, badge, duration, empty, fullName } from "./widgets.js";

const FILTERED_LISTS = /** @type {const} */ (["jobs", "models", "nodes"]);

const dialog = /** @type {HTMLDialogElement} */ (byId("details"));

/** @param {Caller} caller */
function expiry({ expires_at, expires_soon }) {
  if (!expires_at) return null;
  const text = `expires in ${duration((Date.parse(expires_at) - Date.now()) / 1000)}`;
  return h("span", { title: expires_at }, badge(text, expires_soon ? "warn" : ""));
}

/** @param {Data} data */
const toolbar = ({ cluster, caller }) => [
  h("span.muted.push", {}, cluster.cluster_id),
  h("small", {}, caller.name ? `${caller.name} · ${caller.role} role` : "Authentication is off"),
  expiry(caller),
  caller.name && h("button", { onclick: () => signOut("") }, "Sign out"),
  action("Distribute", distribute, "download", "primary"),
];

/** @param {Data} data */
const scope = ({ caller: { scope, role } }) =>
  scope && [
    "Your token sees only the models ",
    h("strong", {}, scope.models.join(", ")),
    ", with their jobs and pins. ",
    ...(role === "read"
      ? []
      : scope.sources.length > 0
        ? ["It can download from ", h("strong", {}, scope.sources.join(", ")), "."]
        : ["It cannot download from any source."]),
  ];

/** @param {import("./links.js").Subject} subject */
const titleOf = ({ job, pin, node, model }) =>
  model ? fullName(model) : job ? `Job ${job}` : pin ? `Pin ${pin}` : `Node ${node}`;

/**
 * @param {import("./links.js").Subject} subject
 * @param {Caller} caller
 */
function missingText({ job, pin, node, model }, { scope }) {
  const what = model ? `model ${fullName(model)}` : job ? `job “${job}”` : pin ? `pin “${pin}”` : `node “${node}”`;
  return `There is no ${what}${scope && !node ? " in your token's scope" : ""}.`;
}

/** @type {Note | undefined} The last note that was scrolled into view. */
let revealed;

function renderDetails() {
  const { selected, data } = state;
  if (!selected || !data) {
    document.title = "Mooncake";
    dialog.close();
    return update(dialog);
  }
  const { job, model, pin, history } = state.details;
  const node = data.nodes.find(({ node_id }) => node_id === selected.node);
  const isMissing = selected.node ? !node : state.details.isMissing;
  const error = isMissing ? missingText(selected, data.caller) : state.details.error;
  const notes = state.note?.() ?? [];
  const title = titleOf(selected);
  document.title = `${title} · Mooncake`;
  const content = node
    ? nodeDetails(node)
    : (job && jobDetails(job)) || (model && modelDetails(model)) || (pin && pinDetails(pin, history));
  const hadFocus = dialog.contains(document.activeElement);
  update(
    dialog,
    h("header", {}, h("h2", { id: "details-title" }, title), h("button", { onclick: () => select(null) }, "Close")),
    h("div.notices", {}, ...notices()),
    h("p.notice", { role: "alert" }, ...prose(((isMissing || !state.problem) && error) || "")),
    h("p.notice.warn", { id: "note", "aria-live": "polite" }, ...prose(notes.join("\n"))),
    ...(content ?? [!error && empty("Loading…")]),
  );
  if (!dialog.open) dialog.showModal();
  // The link or button that had the focus may be gone.
  else if (hadFocus && !dialog.contains(document.activeElement)) dialog.querySelector("button")?.focus();
  if (notes.length > 0 && revealed !== state.note) {
    revealed = state.note;
    reveal(byId("note"));
  }
}

function render() {
  const { data } = state;
  byId("sign-in").hidden = !state.needsToken;
  byId("dashboard").hidden = !data;
  document.body.classList.toggle("stale", Boolean(state.problem));
  update(byId("notices"), ...notices());
  update(byId("sign-in-error"), state.tokenError);
  const views = {
    toolbar,
    scope,
    summary,
    jobs: jobList,
    models: modelGrid,
    pins: pinList,
    nodes: nodeList,
    "pin-actions": () => action("Create pin", createPin, "download"),
  };
  for (const [id, view] of Object.entries(views)) update(byId(id), ...[data && view(data)].flat());
  for (const list of FILTERED_LISTS) {
    const filter = input(`${list}-filter`);
    if (filter.value.trim() !== state.filters[list]) filter.value = state.filters[list];
  }
  renderDetails();
  if (state.needsToken) {
    closeForms();
    input("token").focus();
  }
}

byId("sign-in").onsubmit = (event) => {
  event.preventDefault();
  const token = input("token").value.trim();
  input("token").value = "";
  if (!/^[ -~]+$/.test(token)) return signOut("A token has only printable ASCII characters. Copy it again.");
  setToken(token);
  refresh();
};

for (const list of FILTERED_LISTS) {
  const filter = input(`${list}-filter`);
  filter.oninput = () => setFilter(list, filter.value.trim());
}

window.onhashchange = () => {
  closeForms();
  followFragment();
};
dialog.oncancel = () => select(null);
document.onvisibilitychange = () => {
  if (!document.hidden && !state.needsToken) resume();
};
changes.addEventListener("change", render);
// The age of the data grows, also while a reload hangs.
setInterval(() => state.problem && render(), 1000);
update(byId("legend"), ...legend());
update(byId("toolbar"), h("small", {}, "Connecting…"));
refresh();
