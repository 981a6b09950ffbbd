// Pauses, resumes and promotes mirrors.

import { openForm } from "../components/form.js";
import { button } from "../components/page.js";
import { mirrors } from "../lib/api.js";
import { can } from "../lib/session.js";
import { applyOrAsk } from "./impact.js";

/** @param {string} name */
function pause(name) {
  openForm({
    title: `Pause mirror ${name}`,
    explanation: "It stops copying. Records that the source deletes meanwhile are never copied.",
    submit: "Pause",
    run: () => mirrors("AlterMirror", { name, paused: true }).then(() => `Paused ${name}.`),
  });
}

/** @param {string} name
 * @param {string} verb
 * @param {string} explanation */
function resume(name, verb, explanation) {
  openForm({
    title: `${verb}: ${name}`,
    explanation,
    submit: verb,
    run: () => mirrors("AlterMirror", { name, paused: false }).then(() => `Resumed ${name}.`),
  });
}

/** @param {string} name */
function promote(name) {
  openForm({
    title: `Promote mirror ${name}`,
    explanation:
      "The mirror copies the rest and ends, and its topics become writable. A quorumq source becomes read-only. Stop the clients of any other source first.",
    fields: [
      {
        name: "force",
        label: "Force",
        type: "switch",
        help: "Do not wait for the source, and give up what has not arrived.",
      },
    ],
    confirmName: name,
    submit: "Promote",
    danger: true,
    async run({ force }) {
      const preview = async () =>
        (await mirrors("GetMirror", { name, estimate_promotion: true })).impact;
      const change = (/** @type {string} */ consent) =>
        mirrors("PromoteMirror", { name, force, consent });
      return applyOrAsk({ preview, change }, await preview(), name, "The promotion has started.");
    },
  });
}

/** @param {string} name */
function allowLoss(name) {
  openForm({
    title: `Let mirror ${name} fill every queue`,
    explanation:
      "Limits here then delete the messages that are not consumed in time. The source keeps no copy.",
    confirmName: name,
    submit: "Allow",
    danger: true,
    async run() {
      const alteration = { name, allow_data_loss: true };
      const preview = async () => (await mirrors("PreviewMirrorAlteration", { alteration })).impact;
      const change = (/** @type {string} */ consent) =>
        mirrors("AlterMirror", { ...alteration, consent });
      return applyOrAsk({ preview, change }, await preview(), name, "It continues.");
    },
  });
}

/** Returns the buttons that apply in a mirror's state.
 * @param {Api.Mirror} mirror */
export function mirrorActions({ name, state, problems }) {
  const allowed = can("ADMIN");
  /** @param {string} verb
   * @param {string} explanation */
  const resuming = (verb, explanation) =>
    button(verb, () => resume(name, verb, explanation), { allowed });
  const promoting = button("Promote", () => promote(name), { kind: "destructive", allowed });
  switch (state) {
    case "MIRROR_STATE_RUNNING":
      return [
        problems.length > 0 && resuming("Retry", "It tries again whatever has a problem."),
        problems.some((it) => it.message.includes("--allow-data-loss")) &&
          button("Allow data loss", () => allowLoss(name), { kind: "destructive", allowed }),
        button("Pause", () => pause(name), { allowed }),
        promoting,
      ];
    case "MIRROR_STATE_PAUSED":
      return [resuming("Resume", "It continues where it has stopped."), promoting];
    case "MIRROR_STATE_DRAINING":
      return [
        resuming("Cancel promotion", "It keeps copying, and the source accepts writes again."),
        promoting,
      ];
    default:
      return [];
  }
}
