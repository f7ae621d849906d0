// What stays in view above everything else: why the data is not live, and requests that have outlasted their forms.

import { h } from "./dom.js";
import { prose } from "./messages.js";
import { report, state } from "./state.js";
import { duration } from "./widgets.js";

function age() {
  if (!state.data) return "";
  if (!state.liveAt) return " Nothing here is live, and its age is unknown.";
  const time = new Date(state.liveAt).toLocaleTimeString();
  return ` Nothing here is live: the last update was ${duration((Date.now() - state.liveAt) / 1000)} ago, at ${time}.`;
}

/** @param {[object, RequestReport]} entry */
function requestLine([form, { text, tone, show }]) {
  const dismiss = () => report(form);
  const onclick = () => {
    dismiss();
    show?.();
  };
  return h(
    `div.notice.row.${tone}`,
    { "aria-live": "polite", "data-key": text },
    h("span.push", {}, text),
    show && h("button", { onclick }, "Show"),
    h("button", { onclick: dismiss }, "Dismiss"),
  );
}

export const notices = () => [
  // The age changes every second, which a screen reader should not announce.
  state.problem && h("p.notice", {}, h("span", { role: "alert" }, ...prose(state.problem)), age()),
  ...[...state.reports].map(requestLine),
];
