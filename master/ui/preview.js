// A form's Preview button, which shows the result of a dry run.

import { h, reveal, update } from "./dom.js";
import { clearErrors, formValues, showError } from "./forms.js";
import { prose } from "./messages.js";
import { bytes, count, fullName, some } from "./widgets.js";

/**
 * Whether the model fits, and what would be evicted for it.
 * @param {Fit} [fit]
 */
function fitLines(fit) {
  if (!fit?.nodes) return [];
  const { fits, nodes, fitting_nodes, short_nodes, unknown_nodes, evictions } = fit;
  const short = short_nodes.toSorted((a, b) => b.lacking_bytes - a.lacking_bytes);
  const enough = `There is space on ${fitting_nodes} of ${count(nodes, "node")}.`;
  return [
    short.length === 0
      ? h("p", {}, enough)
      : h(
          `p.notice.${fits ? "warn" : "bad"}`,
          {},
          `${fits ? "" : "It does not fit. "}${enough} `,
          ...some(short, (node) => `${node.node_id} lacks ${bytes(node.lacking_bytes)}`),
        ),
    unknown_nodes.length > 0 && h("p.notice.warn", {}, "The space is unknown on ", ...some(unknown_nodes, String)),
    ...evictions.map(({ model_ref, total_size_bytes, nodes }) => {
      const model = model_ref ? fullName(model_ref) : "another team's version";
      return h("p.notice.warn", {}, `Evicts ${model}, ${bytes(total_size_bytes)}, from `, ...some(nodes, String));
    }),
  ];
}

/**
 * The result is discarded when the form changes.
 * @param {(values: import("./forms.js").Values) => Promise<{summary: string, warnings: string[], fit?: Fit}>} dryRun
 */
export function previewRow(dryRun) {
  const result = h("div.preview", { "aria-live": "polite" });
  const onclick = async () => {
    const form = /** @type {HTMLFormElement} */ (result.closest("form"));
    if (!form.reportValidity()) return;
    let isCurrent = true;
    const discard = () => {
      isCurrent = false;
      update(result);
    };
    for (const event of ["input", "submit"]) form.addEventListener(event, discard, { once: true });
    clearErrors(form);
    update(result, h("p", {}, "Checking…"));
    try {
      const { summary, warnings, fit } = await dryRun(formValues(form));
      if (!isCurrent) return;
      const notices = warnings.map((text) => h("p.notice.warn", {}, ...prose(text)));
      update(result, h("p", {}, summary), ...fitLines(fit), ...notices);
      reveal(result);
    } catch (error) {
      if (!isCurrent) return;
      update(result);
      showError(form, error);
    }
  };
  return h("div.row", {}, h("button", { type: "button", onclick }, "Preview"), result);
}
