// Pauses and resumes a queue or a subscription, and limits the rate of its deliveries.

import { openForm } from "../components/form.js";
import { badge, button } from "../components/page.js";
import { notice } from "../components/states.js";
import { admin, policies } from "../lib/api.js";
import { exactQuantity, timestamp } from "../lib/format.js";
import { applyOrAsk } from "./impact.js";

/** @import { Field, Values } from "../components/form.js" */

const PAUSE_PATHS = "paused,paused_until_ms";
const RATE_PATHS = "rate_limit,rate_period_ms";
/** @type {Record<number, string>} */
const PERIOD_NAMES = { 1000: "s", 60000: "min", 3600000: "h", 86400000: "d" };

/** @type {Field[]} */
export const RATE_FIELDS = [
  {
    name: "rate_limit",
    label: "Rate limit",
    type: "integer",
    placeholder: "No limit",
    zero: "No limit",
    help: "Deliveries in each period, over all consumers and including retries.",
  },
  {
    name: "rate_period_ms",
    label: "Period of the rate limit",
    type: "duration",
    placeholder: "1 s",
  },
];

/** @param {Api.DeliveryControls} controls */
function rateText({ rate_limit, rate_period_ms }) {
  const period = PERIOD_NAMES[rate_period_ms] ?? exactQuantity(rate_period_ms, "duration");
  return `${rate_limit}/${period}`;
}

/** @param {Api.SubscriptionInfo} subscription */
const canBeLimited = ({ config }) => config.kind === "SUBSCRIPTION_KIND_QUEUE";

/** @param {string} source */
const by = (source) => (source ? ` by ${source}` : "");

/** @param {Api.DeliveryControls | undefined} controls */
export function limitBadge(controls) {
  return controls?.rate_limit ? badge("info", `Limited to ${rateText(controls)}`) : undefined;
}

/** @param {Api.DeliveryControls | undefined} controls */
export function controlsNotice(controls) {
  if (!controls) return undefined;
  const { paused, paused_by, paused_until_ms, rate_limit, limited_by } = controls;
  const until = paused_until_ms ? ` until ${timestamp(paused_until_ms)}` : "";
  const parts = [
    paused && `paused${by(paused_by)}${until}`,
    rate_limit && `limited to ${rateText(controls)}${by(limited_by)}`,
  ];
  const text = `Deliveries are ${parts.filter(Boolean).join(", and ")}.`;
  return notice(paused ? "warning" : "info", text);
}

/** @param {Api.SubscriptionInfo} subscription
 * @param {string} label What the user calls it.
 * @param {boolean} allowed */
export function controlButtons(subscription, label, allowed) {
  return [
    subscription.controls?.paused
      ? button("Resume", () => resume(subscription, label), { allowed })
      : button("Pause", () => pause(subscription, label), { allowed }),
    canBeLimited(subscription) &&
      button("Throttle", () => throttle(subscription, label), { allowed }),
  ];
}

/** @param {Api.SubscriptionInfo} subscription
 * @param {Values} config
 * @param {string} update_mask */
function alteration({ topic, name, subscription_id }, config, update_mask) {
  return { topic, name, subscription_id, config, update_mask };
}

/** @param {Api.SubscriptionInfo} subscription
 * @param {string} label */
function pause(subscription, label) {
  openForm({
    title: `Pause ${label}`,
    explanation: "Consumers stay connected but get nothing. Publishing and settling continue.",
    fields: [{ name: "ms", label: "Duration", type: "duration", placeholder: "Until resumed" }],
    submit: "Pause",
    async run({ ms }) {
      if (ms !== undefined && ms < 1000) throw new Error("Duration must be at least 1 s.");
      const request = () => {
        const config = ms ? { paused_until_ms: Date.now() + ms } : { paused: true };
        return alteration(subscription, config, PAUSE_PATHS);
      };
      const preview = async () =>
        (await policies("PreviewAlteration", { subscription: request() })).impact;
      /** @param {string} consent */
      async function change(consent) {
        const altered = await admin("AlterSubscription", { ...request(), consent });
        if (!altered.subscription.controls?.paused)
          throw new Error("The pause has ended already. Check this computer's clock.");
      }
      return applyOrAsk({ preview, change }, await preview(), label, `Paused ${label}.`);
    },
  });
}

/** @param {Api.SubscriptionInfo} subscription
 * @param {string} label */
function resume(subscription, label) {
  openForm({
    title: `Resume ${label}`,
    explanation: canBeLimited(subscription)
      ? "A rate limit keeps the backlog from reaching the consumers all at once."
      : "The consumers continue where they have stopped.",
    fields: canBeLimited(subscription) ? RATE_FIELDS : [],
    initial: subscription.config,
    submit: "Resume",
    async run(values, edited) {
      const paths = Object.keys(edited).length ? `${PAUSE_PATHS},${RATE_PATHS}` : PAUSE_PATHS;
      const altered = await admin("AlterSubscription", alteration(subscription, values, paths));
      const { controls } = altered.subscription;
      if (controls?.paused)
        throw new Error(
          `It is still paused${by(controls.paused_by)}. Change or delete that policy.`,
        );
      return `Resumed ${label}.`;
    },
  });
}

/** @param {Api.SubscriptionInfo} subscription
 * @param {string} label */
function throttle(subscription, label) {
  openForm({
    title: `Throttle ${label}`,
    explanation: "An empty limit removes it. If a policy has a lower one, that applies.",
    fields: RATE_FIELDS,
    initial: subscription.config,
    submit: "Save",
    async run(values) {
      const altered = await admin(
        "AlterSubscription",
        alteration(subscription, values, RATE_PATHS),
      );
      const { controls } = altered.subscription;
      if (!controls?.rate_limit) return `${label} has no rate limit.`;
      return `${label} is limited to ${rateText(controls)}${by(controls.limited_by)}.`;
    },
  });
}
