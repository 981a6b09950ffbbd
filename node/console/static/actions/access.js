// Changes users, tokens and ACL entries.

import { closeDialog, Dialog, openDialog } from "../components/dialog.js";
import { openForm } from "../components/form.js";
import { button } from "../components/page.js";
import { notice } from "../components/states.js";
import { copy } from "../components/toasts.js";
import { security } from "../lib/api.js";
import { enumLabel } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { readableResource, storedResource, storedSubscription } from "../lib/patterns.js";
import { session } from "../lib/session.js";
import { html } from "../lib/ui.js";
import { unlessLockedOut } from "./lockout.js";

/** @param {Api.AclEntry} entry */
export function resourceText({ cluster, topic, subscription }) {
  if (cluster) return "the cluster";
  const topics = readableResource(topic);
  return subscription ? `${topics}, subscription ${readable(subscription)}` : topics;
}

export function createUser() {
  openForm({
    title: "Create user",
    explanation: "A new user has no rights until you grant some.",
    fields: [
      { name: "name", label: "Name", required: true },
      {
        name: "password",
        label: "Password",
        type: "password",
        help: "At least 8 bytes. Leave it empty for a user who has only tokens or certificates.",
      },
    ],
    submit: "Create",
    run: ({ name, password }) =>
      security("CreateUser", { name, password }).then(() => `Created ${name}.`),
  });
}

/** @param {string} name */
export function setPassword(name, hasPassword = true) {
  const isOwn = hasPassword && name === session.value?.principal;
  /** @type {import("../components/form.js").Field[]} */
  const proof = [{ name: "current", label: "Current password", type: "password", required: true }];
  openForm({
    title: `Set the password of ${name}`,
    explanation: "Connections and logins that use the old password end.",
    fields: [
      ...(isOwn ? proof : []),
      {
        name: "password",
        label: "New password",
        type: "password",
        required: true,
        help: "At least 8 bytes.",
      },
      { name: "again", label: "Repeat it", type: "password", required: true },
    ],
    submit: "Set password",
    async run({ current, password, again }) {
      if (password !== again) throw new Error("The two passwords differ.");
      await security("AlterUser", { name, password, current_password: current });
      return "Changed the password.";
    },
  });
}

/** @param {Api.UserInfo} user */
export function toggleUser({ name, disabled }) {
  const verb = disabled ? "Enable" : "Disable";
  openForm({
    title: `${verb} ${name}`,
    explanation: disabled
      ? "Its password, tokens and certificates work again."
      : "Its streams end, and it cannot authenticate until it is enabled.",
    submit: verb,
    danger: !disabled,
    run: () =>
      unlessLockedOut({ removedUser: name }, async () => {
        await security("AlterUser", { name, disabled: !disabled });
        return `${verb}d ${name}.`;
      }),
  });
}

/** @param {string} name */
export function deleteUser(name) {
  openForm({
    title: `Delete ${name}`,
    explanation:
      "Its tokens, ACL entries, quota and MQTT sessions are deleted too, and its streams end. This cannot be undone.",
    confirmName: name,
    submit: "Delete",
    danger: true,
    run: () =>
      unlessLockedOut({ removedUser: name }, async () => {
        const { deleted_mqtt_sessions: count } = await security("DeleteUser", { name });
        return count ? `Deleted ${name} and its MQTT sessions (${count}).` : `Deleted ${name}.`;
      }),
  });
}

/** @param {string | undefined} user */
export function createToken(user) {
  openForm({
    title: "Create token",
    fields: [
      { name: "user", label: "User", required: true, help: "The token has this user's rights." },
      { name: "description", label: "Description" },
      {
        name: "ttl_ms",
        label: "Valid for",
        type: "duration",
        placeholder: "Until it is revoked",
        help: "For example, 90 d.",
      },
      {
        name: "access_key",
        label: "Access key for AWS SDKs",
        type: "switch",
        help: "It works only with the Amazon SQS API, and the nodes store its secret.",
      },
    ],
    initial: { user },
    submit: "Create",
    async run(values) {
      // The API takes 0 for a token that never expires.
      if (values.ttl_ms === 0) throw new Error("Valid for must be longer than 0, or empty.");
      const created = await security("CreateToken", values);
      const kind = values.access_key ? "access key" : "token";
      const secret = values.access_key
        ? `AWS_ACCESS_KEY_ID=${created.token.token_id}\nAWS_SECRET_ACCESS_KEY=${created.secret}`
        : created.secret;
      openDialog(html`<${Dialog} title=${`New ${kind}`}>
        <div class="dialog-body">
          ${notice("warning", `Copy the ${kind} now. It cannot be shown again.`)}
          <pre aria-label="Token" tabindex="0">${secret}</pre>
        </div>
        <footer>${button("Copy", () => copy(secret))}${button("Done", closeDialog, { kind: "primary" })}</footer>
      <//>`);
      return undefined;
    },
  });
}

/** @param {Api.TokenInfo} token */
export function revokeToken({ token_id, user }) {
  openForm({
    title: `Revoke a token of ${user}`,
    explanation: `Programs that use the token ${token_id} are disconnected. This cannot be undone.`,
    submit: "Revoke",
    danger: true,
    run: () => security("RevokeToken", { token_id }).then(() => "Revoked the token."),
  });
}

export function grantAccess() {
  /** @param {Record<string, any>} inputs */
  const applies = (inputs) => !inputs.cluster;
  openForm({
    title: "Grant access",
    fields: [
      {
        name: "principal",
        label: "Principal",
        required: true,
        help: "A user, oidc:SUBJECT, ldap:NAME, http:NAME, group:NAME, or * for everybody.",
      },
      {
        name: "action",
        label: "Action",
        options: {
          ACL_ACTION_DESCRIBE: "Describe",
          ACL_ACTION_CONSUME: "Consume",
          ACL_ACTION_PRODUCE: "Produce",
          ACL_ACTION_ADMIN: "Admin",
        },
        help: "Every action includes describe, and admin includes all.",
      },
      {
        name: "topic",
        label: "Topics",
        required: true,
        help: "orders, orders.*, shop/*, */*, mqtt-topic:default/a/# or redis-channel:default/a*",
        applies,
      },
      { name: "subscription", label: "Subscription", placeholder: "All", applies },
      {
        name: "cluster",
        label: "Whole cluster",
        type: "switch",
        help: "Covers nodes, users and all topics.",
      },
      {
        name: "deny",
        label: "Deny",
        type: "switch",
        help: "Refuses the action, whatever other entries allow. To deny it on all topics, name */*.",
      },
    ],
    submit: "Grant",
    async run(entry) {
      entry.topic &&= await storedResource(entry.topic);
      entry.subscription &&= await storedSubscription(entry.subscription);
      return unlessLockedOut(entry.deny ? { denied: entry } : {}, async () => {
        const { added } = await security("GrantAccess", { entries: [entry] });
        if (!added) return "The entry already existed.";
        return entry.deny ? "Denied the right." : "Granted the right.";
      });
    },
  });
}

/** @param {Api.AclEntry} entry */
export function revokeAccess(entry) {
  const right = `${enumLabel(entry.action).toLowerCase()} on ${resourceText(entry)}`;
  const kind = entry.deny ? "deny entry" : "right";
  openForm({
    title: `Revoke a ${kind} of ${entry.principal}`,
    explanation: entry.deny
      ? `Other entries can then allow ${right}.`
      : `This removes ${right} and ends the streams that depend on it.`,
    submit: "Revoke",
    danger: true,
    run: () =>
      unlessLockedOut({ revoked: entry }, async () => {
        await security("RevokeAccess", { entries: [entry] });
        return `Revoked the ${kind}.`;
      }),
  });
}
