// Manages users, tokens and ACLs. Other users than administrators see their own rights and tokens.

import {
  createToken,
  createUser,
  deleteUser,
  grantAccess,
  resourceText,
  revokeAccess,
  revokeToken,
  setPassword,
  toggleUser,
} from "../actions/access.js";
import { hasNoRights, identityCard } from "../components/identity.js";
import { badge, button, card, code, knownTab, link, Page, tabs, when } from "../components/page.js";
import { denied, empty, loaded, notice } from "../components/states.js";
import { table } from "../components/table.js";
import { listAll, security } from "../lib/api.js";
import { enumLabel, NONE, timestamp } from "../lib/format.js";
import { useQuery } from "../lib/query.js";
import { href, useRoute } from "../lib/router.js";
import { can, loadSession, session } from "../lib/session.js";
import { html } from "../lib/ui.js";

/** @param {{tab?: string}} props */
export function Access({ tab: wanted = can("ADMIN") ? "users" : "acls" }) {
  const identity = session.value?.identity;
  const isAdmin = can("ADMIN");
  const hasPassword = identity?.method === "password";
  const isExternal = identity?.principal.includes(":");
  const own = hasPassword ? identity.principal : undefined;
  /** @type {Record<string, string>} */
  const labels = { users: "Users", tokens: "Tokens", acls: isAdmin ? "ACLs" : "My rights" };
  const tab = knownTab(labels, wanted);
  const { params } = useRoute();
  const user = isAdmin && tab !== "users" ? params.user : undefined;
  const create = {
    users: button("Create user", createUser, { kind: "primary", allowed: isAdmin }),
    tokens: button("Create token", () => createToken(user ?? own), {
      kind: "primary",
      allowed: isAdmin || hasPassword,
    }),
    acls: button("Grant access", grantAccess, { kind: "primary", allowed: isAdmin }),
  }[tab];
  const View = { users: Users, tokens: Tokens }[tab] ?? Acls;
  return html`<${Page} title="Access" actions=${[own && button("Change my password", () => setPassword(own)), create]}>
    ${
      identity?.auth_mode !== "required" &&
      notice(
        "warning",
        html`This node does not require authentication, so anyone who reaches it has all rights. Create users and ACLs, and then set ${code("auth_mode")} to ${code("required")}.`,
      )
    }
    ${tabs(labels, tab, (id) => href(["access", id]))}
    ${card(user ? `${labels[tab]} of ${user}` : "", html`<${View} user=${user} />`, link(href(["access", tab]), "Show all"))}
    ${tab === "acls" && isExternal && !hasNoRights(identity) && identityCard()}
  <//>`;
}

function Users() {
  /** @type {import("../lib/query.js").Query<Api.UserInfo[]>} */
  const query = useQuery(can("ADMIN") ? [] : null, (signal) =>
    listAll((paging) => security("ListUsers", paging, signal), "users"),
  );
  if (!can("ADMIN")) return denied("Managing users needs the right to administer the cluster.");
  return loaded(query, (rows) =>
    table({
      label: "Users",
      rows,
      id: (it) => it.name,
      search: (it) => it.name,
      empty: empty("access", "No users yet", "Give each person and each application its own user."),
      columns: [
        { label: "User", cell: (it) => html`<strong>${it.name}</strong>`, sort: (it) => it.name },
        {
          label: "Status",
          cell: (it) => (it.disabled ? badge("neutral", "Disabled") : badge("good", "Enabled")),
        },
        {
          label: "Password",
          cell: (it) => (it.has_imported_hash ? "Imported hash" : it.has_password ? "Set" : "None"),
        },
        {
          label: "Created",
          cell: (it) => timestamp(it.created_at_ms),
          sort: (it) => it.created_at_ms,
        },
        {
          label: "Access",
          cell: (it) => [
            link(href(["access", "acls"], { user: it.name }), "Rights"),
            " · ",
            link(href(["access", "tokens"], { user: it.name }), "Tokens"),
          ],
        },
        {
          label: "Actions",
          kind: "actions",
          cell: (it) => [
            button("Set password", () => setPassword(it.name, it.has_password), { kind: "small" }),
            button(it.disabled ? "Enable" : "Disable", () => toggleUser(it), { kind: "small" }),
            button("Delete", () => deleteUser(it.name), { kind: "small destructive" }),
          ],
        },
      ],
    }),
  );
}

/** @param {{user?: string}} props */
function Tokens({ user }) {
  /** @type {import("../lib/query.js").Query<Api.TokenInfo[]>} */
  const query = useQuery([user], (signal) =>
    listAll((paging) => security("ListTokens", { user, ...paging }, signal), "tokens"),
  );
  return loaded(query, (rows) =>
    table({
      label: "Tokens",
      rows,
      id: (it) => it.token_id,
      search: (it) => `${it.user} ${it.description} ${it.token_id}`,
      empty: empty("lock", "No tokens", "A token lets a program act as a user without a password."),
      columns: [
        { label: "Token id", cell: (it) => code(it.token_id) },
        { label: "Kind", cell: (it) => (it.access_key ? "Access key" : "Token") },
        { label: "User", cell: (it) => it.user, sort: (it) => it.user },
        { label: "Description", kind: "wide", cell: (it) => it.description || NONE },
        {
          label: "Created",
          cell: (it) => timestamp(it.created_at_ms),
          sort: (it) => it.created_at_ms,
        },
        { label: "Expires", cell: (it) => (it.expires_at_ms ? when(it.expires_at_ms) : "Never") },
        {
          label: "Actions",
          kind: "actions",
          cell: (it) => button("Revoke", () => revokeToken(it), { kind: "small destructive" }),
        },
      ],
    }),
  );
}

/** @param {Api.AclEntry} entry */
function actionText({ action, deny }) {
  return deny ? `Deny ${enumLabel(action).toLowerCase()}` : enumLabel(action);
}

/** @param {{user?: string}} props */
function Acls({ user }) {
  /** @type {import("../lib/query.js").Query<Api.AclEntry[]>} */
  const query = useQuery([user], async (signal) => {
    const { identity } = await loadSession();
    return can("ADMIN")
      ? listAll(async (paging) => {
          const page = await security("ListAcls", { principal: user, ...paging }, signal);
          return { ...page, entries: [...page.entries, ...page.denies] };
        }, "entries")
      : [...(identity?.acls ?? []), ...(identity?.denies ?? [])];
  });
  return loaded(query, (rows) =>
    table({
      label: "ACL entries",
      rows,
      id: (it) => JSON.stringify(it),
      search: (it) => `${it.principal} ${actionText(it)} ${resourceText(it)}`,
      empty: empty(
        "access",
        "No ACL entries",
        "Whatever no entry allows is denied, except to root.",
      ),
      columns: [
        {
          label: "Principal",
          cell: (it) => html`<strong>${it.principal}</strong>`,
          sort: (it) => it.principal,
        },
        {
          label: "Action",
          cell: (it) => {
            const tone = it.action === "ACL_ACTION_ADMIN" ? "warning" : "info";
            return badge(it.deny ? "critical" : tone, actionText(it));
          },
          sort: actionText,
        },
        {
          label: "Resource",
          kind: "wide",
          cell: (it) => (it.cluster ? "Whole cluster" : code(resourceText(it))),
          sort: resourceText,
        },
        {
          label: "Actions",
          kind: "actions",
          cell: (it) =>
            can("ADMIN") && button("Revoke", () => revokeAccess(it), { kind: "small destructive" }),
        },
      ],
    }),
  );
}
