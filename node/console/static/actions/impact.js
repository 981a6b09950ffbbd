// Shows what a change would delete, and asks before it is made.

import { openForm } from "../components/form.js";
import { toast } from "../components/toasts.js";
import { ApiError, admin, policies } from "../lib/api.js";
import { plural, shortName, size, subscriptionLabel } from "../lib/format.js";
import { html } from "../lib/ui.js";

/** @import { Field, FormOptions } from "../components/form.js" */
/** @import { Sparse } from "../lib/api.js" */
/** @import { Content } from "../lib/ui.js" */

/** @typedef {Omit<FormOptions, "run" | "fields">} Wording */

/** An action consists of one or more requests. `run` gets the `consent` for each of them, with which
 * the broker removes no more than the request's preview has shown.
 * @typedef {object} Action
 * @property {() => Promise<Api.PolicyImpact[]>} preview
 * @property {(consents: string[]) => Promise<Content>} run */

const RESOURCES_SHOWN = 10;
const OUT_OF_DATE = "the confirmation is out of date";

/** @type {Field} */
export const ANY_NUMBER = {
  name: "any_number",
  label: "Proceed even if the number rises further",
  type: "switch",
};

/** Changes the settings of topics or subscriptions, and asks first if that would delete data.
 * @param {Sparse<Api.PreviewAlterationRequest>[]} requests
 * @param {string} name */
export async function alterOrAsk(requests, name, success = "Saved the settings.") {
  if (!requests.length) return "Nothing was changed.";
  /** @type {Action} */
  const action = {
    preview: () =>
      Promise.all(requests.map(async (it) => (await policies("PreviewAlteration", it)).impact)),
    async run(consents) {
      for (const [index, { topic, subscription }] of requests.entries()) {
        const consent = consents[index];
        if (topic) await admin("AlterTopic", { ...topic, consent });
        else await admin("AlterSubscription", { ...subscription, consent });
      }
      return success;
    },
  };
  const impacts = await action.preview();
  if (!impacts.some((it) => it.may_delete_data)) return action.run(impacts.map((it) => it.consent));
  askForConsent(deletionWording(name), action, impacts);
  return undefined;
}

/** @param {string} name */
function deletionWording(name) {
  return { title: "This change deletes data", confirmName: name, danger: true, submit: "Apply" };
}

/** @param {{preview: () => Promise<Api.PolicyImpact | undefined>,
 *   change: (consent: string) => Promise<unknown>}} request
 * @param {Api.PolicyImpact | undefined} impact The result of `preview`.
 * @param {string} name
 * @param {string} success */
export async function applyOrAsk({ preview, change }, impact, name, success) {
  /** @type {Action} */
  const action = {
    preview: async () => [await preview()].filter((it) => it !== undefined),
    async run([consent = ""]) {
      await change(consent);
      return success;
    },
  };
  const deletes = impact?.may_delete_data;
  if (!impact || !(deletes || impact.warnings.length || impact.resources.length))
    return action.run([impact?.consent ?? ""]);
  const wording = deletes ? deletionWording(name) : { title: "Check this change", submit: "Apply" };
  askForConsent(wording, action, [impact]);
  return undefined;
}

/** Counts what a deletion or purge would remove, and asks whether to do that.
 * @param {Sparse<Api.PreviewRemovalRequest>} request
 * @param {Wording} wording
 * @param {(consent: string) => Promise<Content>} remove */
export async function confirmRemoval(request, wording, remove) {
  /** @type {Action} */
  const action = {
    preview: async () => [(await policies("PreviewRemoval", request)).impact],
    run: ([consent]) => remove(consent),
  };
  try {
    askForConsent({ ...wording, danger: true }, action, await action.preview());
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    toast(`${wording.title}: ${error.message}`, "warning");
  }
}

/** Shows the losses. If they have grown when the user confirms, it shows them again.
 * @param {Wording} wording
 * @param {Action} action
 * @param {Api.PolicyImpact[]} impacts */
export function askForConsent(wording, action, impacts, isRepeated = false) {
  const losses = impacts.flatMap(impactLines);
  const lines = [
    isRepeated && "The preview was out of date, so this was refused. Here is a new one.",
    wording.explanation,
    ...(losses.length ? losses : [html`<strong>It deletes no messages.</strong>`]),
  ];
  openForm({
    ...wording,
    isPreview: true,
    explanation: lines.filter(Boolean).map((line) => html`${line}<br />`),
    fields: isRepeated ? [ANY_NUMBER] : [],
    async run({ any_number }) {
      try {
        return await action.run(
          impacts.map((it) => (any_number ? it.unlimited_consent : it.consent)),
        );
      } catch (error) {
        if (!(error instanceof ApiError) || !error.message.includes(OUT_OF_DATE)) throw error;
        askForConsent({ ...wording, danger: true }, action, await action.preview(), true);
        return undefined;
      }
    },
  });
}

/** @param {Api.PolicyImpact} impact */
function impactLines(impact) {
  const { deleted_messages, deleted_bytes, expiring_queues, resources, warnings } = impact;
  const isPartial = impact.incomplete_resources > 0 || resources.some((it) => it.is_partial);
  const upper = resources.some((it) => it.is_upper_bound) ? "up to " : "";
  const bound = isPartial ? "at least " : upper;
  const bytes = deleted_bytes ? ` (${bound || "about "}${size(deleted_bytes)})` : "";
  const amount = `${plural(deleted_messages, "message")}${bytes}`;
  const verb = resources.some(isSeek) ? "skips" : "deletes";
  const total = bound ? `It ${verb} ${bound}${amount}` : `In all, it ${verb} ${amount}`;
  const queues = plural(expiring_queues, "queue");
  const expiring = expiring_queues ? ` and lets ${bound}${queues} expire` : "";
  return [
    ...(deleted_messages || expiring_queues ? [html`<strong>${total}${expiring}.</strong>`] : []),
    ...resources.slice(0, RESOURCES_SHOWN).map(lossText),
    ...(resources.length > RESOURCES_SHOWN ? ["More queues or topics are affected."] : []),
    ...warnings.map((warning) => `Warning: ${warning}.`),
  ];
}

/** @param {Api.ResourceImpact} it */
const isSeek = (it) => it.settings.includes("seek");

/** @param {Api.ResourceImpact} it */
function lossText(it) {
  const stored = it.subscription
    ? subscriptionLabel(it.topic, it.subscription)
    : shortName(it.topic);
  const parts = [
    it.deleted_messages &&
      `${plural(it.deleted_messages, "message")} ${isSeek(it) ? "skipped" : "deleted"}`,
    it.held_messages &&
      `${plural(it.held_messages, "message")} that consumers hold deleted only if they are returned`,
    it.stranded_messages &&
      `deleted keys can come back, because a tombstone in an added partition does not remove its ${plural(it.stranded_messages, "record")}`,
    it.dead_lettered_messages && `${plural(it.dead_lettered_messages, "message")} dead-lettered`,
    it.expires && "expires unless it is used",
    it.is_incomplete && "does not answer, so more may be lost",
  ];
  return `${it.queue || stored}: ${parts.filter(Boolean).join(", ") || "may lose messages"}`;
}
