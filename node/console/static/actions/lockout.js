// Asks before administrators take away their own right, which they could not restore themselves.

import { openForm } from "../components/form.js";
import { listAll, security } from "../lib/api.js";

/** @typedef {{revoked?: Api.AclEntry, denied?: Partial<Api.AclEntry>, removedUser?: string}} Change */

/** @param {Partial<Api.AclEntry>} entry */
const isAdministration = (entry) => entry.cluster && entry.action === "ACL_ACTION_ADMIN";

/** @param {Api.WhoAmIResponse} identity
 * @param {Change} change */
function locksOut({ unrestricted, principal, groups, acls }, { revoked, denied, removedUser }) {
  if (unrestricted) return false;
  if (denied)
    return isAdministration(denied) && [principal, "*", ...groups].includes(denied.principal ?? "");
  if (!revoked) return removedUser === principal;
  const grants = acls.filter(isAdministration);
  return (
    isAdministration(revoked) &&
    !revoked.deny &&
    grants.every((it) => it.principal === revoked.principal)
  );
}

/** @param {string[]} leaving The principals that lose the right. */
async function hasOtherAdministrator(leaving) {
  /** @type {[Api.AclEntry[], Api.UserInfo[]]} */
  const [entries, users] = await Promise.all([
    listAll((paging) => security("ListAcls", paging), "entries"),
    listAll((paging) => security("ListUsers", paging), "users"),
  ]);
  const absent = [...leaving, ...users.filter((it) => it.disabled).map((it) => it.name)];
  return entries.some((it) => isAdministration(it) && !absent.includes(it.principal));
}

/** Runs the action of a form, or opens a further form if `change` would lock the user out.
 * @param {Change} change
 * @param {() => Promise<string>} run */
export async function unlessLockedOut(change, run) {
  const identity = await security("WhoAmI", {});
  if (!locksOut(identity, change)) return run();
  const target = (change.revoked ?? change.denied)?.principal ?? "";
  const isLast = !(await hasOtherAdministrator([identity.principal, target]));
  openForm({
    title: isLast ? "You are the last administrator" : "You will no longer be an administrator",
    explanation: `After this change, you cannot manage users or rights. Only ${isLast ? "" : "another administrator or "}the root token can undo it.`,
    confirmName: identity.principal,
    submit: "Give up the right",
    danger: true,
    run,
  });
  return undefined;
}
