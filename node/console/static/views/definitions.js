// Exports definitions to a file, and imports a file after a preview of its changes.

import { ANY_NUMBER } from "../actions/impact.js";
import { Control, openForm } from "../components/form.js";
import { badge, card, Page } from "../components/page.js";
import { empty, notice } from "../components/states.js";
import { table } from "../components/table.js";
import { request } from "../lib/api.js";
import { asText } from "../lib/bytes.js";
import { count, NONE } from "../lib/format.js";
import { html, useId, useState } from "../lib/ui.js";

/** @typedef {{outcome: "created" | "updated" | "removed", label: string, settings: string[]}} Change */
/** @typedef {{text: string, name: string, prune: boolean}} Upload */

/** @typedef {object} Report
 * @property {string} summary
 * @property {Change[]} changes The first of them.
 * @property {number} change_count
 * @property {string[]} losses
 * @property {string[]} problems
 * @property {string[]} notes
 * @property {string} [digest] Identifies the changes, so that no others are applied.
 * @property {boolean} [is_applied]
 * @property {boolean} [is_outdated] The changes are no longer those that were confirmed. */

// The node ends a job after five minutes.
const TIMEOUT_MS = 310_000;
const PASTED = "the text";
const BYTE_ORDER_MARK = /^\uFEFF/;
const OUTCOMES = /** @type {const} */ ({
  created: ["good", "Create"],
  updated: ["info", "Update"],
  removed: ["critical", "Remove"],
});
/** @type {import("../components/form.js").Field} */
const TEXT = {
  name: "text",
  label: "Definitions",
  type: "lines",
  placeholder: "queues:\n  - {name: jobs, type: quorum}",
  help: "YAML or JSON, or an export of RabbitMQ.",
};
/** @type {import("../components/form.js").Field} */
const PRUNE = {
  name: "prune",
  label: "Prune",
  type: "switch",
  help: "Remove what the file lacks, within its sections and namespaces.",
};

/** @param {Upload & {confirmed_digest?: string}} [body] Without one, it exports. */
function runJob(body) {
  return request(body ? "POST" : "GET", "console/definitions", body, undefined, TIMEOUT_MS);
}

export function Definitions() {
  return html`<${Page} title="Definitions" summary="Topics, queues, routing, policies and users as one file, which quorumq definitions also reads and writes.">
    <${Export} /><${Import} />
  <//>`;
}

/** Runs one piece of work at a time, and keeps its error. */
function useWork() {
  const [state, setState] = useState({ busy: false, error: "" });
  /** @param {() => Promise<void>} work */
  async function start(work) {
    if (state.busy) return;
    setState({ busy: true, error: "" });
    try {
      await work();
      setState({ busy: false, error: "" });
    } catch (failure) {
      setState({ busy: false, error: /** @type {Error} */ (failure).message });
    }
  }
  return { ...state, start };
}

function Export() {
  const { busy, error, start } = useWork();
  const [leftOut, setLeftOut] = useState({ is_partial: false, omissions: [] });
  async function download() {
    const { text, is_partial, omissions } = await runJob();
    const link = document.createElement("a");
    link.href = URL.createObjectURL(new Blob([text], { type: "application/yaml" }));
    link.download = "definitions.yaml";
    link.click();
    URL.revokeObjectURL(link.href);
    setLeftOut({ is_partial, omissions });
  }
  return card("Export", [
    error && notice("critical", error),
    leftOut.is_partial && notice("warning", "The export has only what you may see."),
    leftOut.omissions.length > 0 &&
      notice("info", lines(["The export leaves out:", ...leftOut.omissions])),
    html`<div class="toolbar">
      <span class="muted">The file has no messages, passwords or tokens.</span>
      <button type="button" class="end" aria-busy=${busy} onClick=${() => start(download)}>Export</button>
    </div>`,
  ]);
}

function Import() {
  const { busy, error, start } = useWork();
  const [upload, setUpload] = useState({ text: "", name: PASTED, prune: false });
  // A report belongs to the upload that it was made for, and is hidden after any edit.
  const [shown, setShown] = useState(/** @type {{upload?: Upload, report?: Report}} */ ({}));
  const fileId = useId();
  /** @param {{currentTarget: HTMLInputElement}} event */
  async function choose({ currentTarget }) {
    const file = currentTarget.files?.[0];
    if (!file) return;
    const bytes = new Uint8Array(await file.arrayBuffer());
    currentTarget.value = ""; // Otherwise choosing the file again after editing it does nothing.
    const text = asText(bytes)?.replace(BYTE_ORDER_MARK, "");
    // A refused file empties the field, so that the previous one is not applied in its place.
    setUpload((old) => ({ ...old, text: text ?? "", name: file.name }));
    if (text === undefined) throw new Error(`${file.name} is not UTF-8 text. Save it as UTF-8.`);
  }
  /** @param {{currentTarget: HTMLInputElement}} event */
  const onChoice = (event) => start(() => choose(event));
  /** @param {Report} report */
  const show = (report) => setShown({ upload, report });
  const preview = () => start(async () => show(await runJob(upload)));
  const report = shown.upload === upload ? shown.report : undefined;
  return [
    card("Import", [
      html`<div class="dialog-body"><div class="fields">
        <div class="field lines"><label for=${fileId}>File</label><input id=${fileId} type="file" disabled=${busy} onChange=${onChoice} /></div>
        <${Control} field=${TEXT} input=${upload.text} set=${(/** @type {string} */ text) => setUpload({ ...upload, text, name: PASTED })} />
        <${Control} field=${PRUNE} input=${upload.prune} set=${(/** @type {boolean} */ prune) => setUpload({ ...upload, prune })} />
      </div></div>`,
      error && notice("critical", error),
      html`<footer>
        <span class="muted">A preview changes nothing.</span>
        <button type="button" class="primary" disabled=${!upload.text.trim()} aria-busy=${busy} onClick=${preview}>Preview</button>
      </footer>`,
    ]),
    report && reportCard(report, () => confirm(upload, report, show)),
  ];
}

/** @param {Upload} upload
 * @param {Report} preview
 * @param {(report: Report) => void} show */
function confirm(upload, preview, show) {
  const mayLose = preview.losses.length > 0;
  openForm({
    title: mayLose ? "This import can delete messages" : "Apply the definitions",
    explanation: lines([`${preview.summary}.`, ...preview.losses]),
    fields: mayLose && preview.is_outdated ? [ANY_NUMBER] : [],
    confirmName: mayLose ? "apply" : undefined,
    submit: "Apply",
    danger: mayLose,
    async run({ any_number }) {
      // After a colon, the digest has the numbers of messages that the preview has shown.
      const confirmed_digest = any_number ? preview.digest?.split(":")[0] : preview.digest;
      /** @type {Report} */
      const report = await runJob({ ...upload, confirmed_digest });
      show(report);
      if (!report.is_applied) return "Nothing was changed. Check the new preview.";
      return report.problems.length ? "Only a part was applied." : "Applied the definitions.";
    },
  });
}

/** @param {string[]} texts */
function lines(texts) {
  return texts.map((text) => html`${text}<br />`);
}

/** @param {Report} report
 * @param {() => void} apply */
function reportCard(report, apply) {
  const { changes, change_count, problems, losses, notes, is_applied } = report;
  const consequence = is_applied ? "Only a part was applied." : "The file cannot be applied.";
  const canApply = !is_applied && !problems.length && change_count > 0;
  const cut = change_count > changes.length && ` The first ${count(changes.length)} are listed.`;
  return card(is_applied ? "Result" : "Preview", [
    report.is_outdated && notice("warning", "The cluster has changed since the last preview."),
    problems.length > 0 && notice("critical", lines([consequence, ...problems])),
    !is_applied && losses.length > 0 && notice("warning", lines(losses)),
    notes.length > 0 && notice("info", lines(notes)),
    report.summary && [
      changeTable(changes),
      html`<footer>
        <span class="muted">${report.summary}.${cut}</span>
        ${canApply && html`<button type="button" class="primary" onClick=${apply}>Apply</button>`}
      </footer>`,
    ],
  ]);
}

/** @param {Change[]} changes */
function changeTable(changes) {
  return table({
    label: "Changes",
    rows: changes,
    id: (it) => `${it.outcome} ${it.label}`,
    empty: empty("good", "No changes"),
    columns: [
      { label: "Change", cell: (it) => badge(OUTCOMES[it.outcome][0], OUTCOMES[it.outcome][1]) },
      { label: "Definition", kind: "wide", cell: (it) => it.label },
      {
        label: "Settings",
        kind: "wide",
        cell: (it) => (it.settings.length ? lines(it.settings) : NONE),
      },
    ],
  });
}
