// Tells users who they are and which groups they have, so that they can ask for the right entries.

import { session } from "../lib/session.js";
import { html } from "../lib/ui.js";
import { card, code, facts } from "./page.js";
import { notice } from "./states.js";

/** Shows the caller's name and groups.
 * @param {import("../lib/ui.js").Content} [explanation] */
export function identityCard(explanation) {
  const { identity, display_name: name } = session.value ?? {};
  if (!identity) return undefined;
  const groups = identity.groups.flatMap((group) => [code(group), " "]);
  return card("Your account", [
    explanation,
    facts({
      ...(name ? { Name: name } : {}),
      Principal: code(identity.principal),
      Groups: groups.length ? groups : "None",
    }),
  ]);
}

/** @param {Api.WhoAmIResponse | undefined} identity */
export function hasNoRights(identity) {
  return Boolean(identity && !identity.unrestricted && !identity.acls.length);
}

export function NoRights() {
  const advice =
    "A cluster administrator can grant rights to your principal or to one of your groups.";
  return html`${identityCard(notice("info", `You have no rights yet. ${advice}`))}`;
}
