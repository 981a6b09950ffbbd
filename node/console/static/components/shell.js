// Frames the current view with the navigation, and handles the global keys.

import { href, useRoute } from "../lib/router.js";
import { signOut, signOutFailure } from "../lib/session.js";
import { toggleTheme } from "../lib/theme.js";
import { html, useEffect, useErrorBoundary, useRef } from "../lib/ui.js";
import { Connection } from "./connection.js";
import { DialogHost, openDialog } from "./dialog.js";
import { icon } from "./icon.js";
import { hasNoRights, NoRights } from "./identity.js";
import { button, card } from "./page.js";
import { Palette } from "./palette.js";
import { empty, notice } from "./states.js";
import { Toasts, toast } from "./toasts.js";

/** @import { Content } from "../lib/ui.js" */
/** @typedef {{id: import("./icon.js").IconName, label: string, view: (path: string[]) => Content}} Section */
/** @typedef {Record<string, Section[]>} Menu The sections under each heading. */

/** @param {{session: import("../lib/session.js").Session, menu: Menu, onSignIn: () => void}} props */
export function Shell({ session, menu, onSignIn }) {
  const sections = Object.values(menu).flat();
  const [id = "overview", ...rest] = useRoute().path;
  const main = useRef(/** @type {HTMLElement | null} */ (null));
  const views = sections.map(({ id, label }) => ({
    label,
    kind: "View",
    symbol: id,
    link: href([id]),
  }));
  const openPalette = () => openDialog(html`<${Palette} views=${views} />`);
  // A change of tab keeps the focus and the state of the page around it.
  const depth = { subscriptions: 2, queues: 2, access: 0, routing: 0, mqtt: 0 }[id] ?? 1;
  const page = [id, ...rest.slice(0, depth)].join("/");

  useEffect(() => {
    if (!document.querySelector("dialog[open]")) main.current?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [page]);
  useEffect(() => {
    /** @param {KeyboardEvent} event */
    function onKeyDown(event) {
      const isTyping =
        event.target instanceof Element && event.target.matches("input, textarea, select");
      const isShortcut =
        event.key === "k" ? event.ctrlKey || event.metaKey : event.key === "/" && !isTyping;
      if (!isShortcut || document.querySelector("dialog[open]")) return;
      event.preventDefault();
      openPalette();
    }
    addEventListener("keydown", onKeyDown);
    return () => removeEventListener("keydown", onKeyDown);
  }, []);

  const view = sections.find((section) => section.id === id)?.view(rest);
  const leave = () =>
    signOut().catch((error) => toast(`Not signed out: ${error.message}`, "warning"));
  const isAnonymous = session.identity?.method === "none";
  const canSignIn = isAnonymous && session.identity?.auth_mode !== "disabled";
  return html`<div class="shell">
    <button type="button" class="skip" onClick=${() => main.current?.focus()}>Skip to content</button>
    <aside><div class="sidebar">
      <a class="brand" href="#/"><img src="logo.svg" alt="" width="26" height="26" />quorumq</a>
      <button type="button" class="jump" aria-keyshortcuts="/ Control+K" onClick=${openPalette}>
        ${icon("search")}Jump to…<kbd aria-hidden="true">/</kbd>
      </button>
      <nav aria-label="Main">
        ${Object.entries(menu).map(([heading, entries]) => menuGroup(heading, entries, id))}
      </nav>
      <footer>
        ${
          !isAnonymous &&
          html`<div class="row spread"><strong title=${session.principal}>${session.display_name ?? session.principal}</strong>${button("Sign out", leave, { kind: "small" })}</div>`
        }
        ${canSignIn && button("Sign in", onSignIn, { kind: "small" })}
        <div class="row spread">
          <span class="muted">Node ${session.node_id} · v${session.version}</span>
          <button type="button" class="plain" aria-label="Switch theme" title="Switch theme" onClick=${toggleTheme}>
            ${icon("theme")}
          </button>
        </div>
      </footer>
    </div></aside>
    <main ref=${main} tabindex="-1">
      <${Connection} nodeId=${session.node_id} />
      ${signOutFailure && notice("critical", `Not signed out: ${signOutFailure}.`)}
      ${hasNoRights(session.identity) && html`<${NoRights} />`}
      <${Boundary} key=${page}>
        ${view ?? card("", empty("search", "There is no such page", "Check the link, or press / to search."))}
      <//>
    </main>
    <${DialogHost} /><${Toasts} />
  </div>`;
}

/** @param {string} heading
 * @param {Section[]} sections
 * @param {string} currentId */
function menuGroup(heading, sections, currentId) {
  return html`<div role="group" aria-label=${heading}>
    <span class="menu-heading" aria-hidden="true">${heading}</span>
    ${sections.map(
      ({ id, label }) =>
        html`<a href=${href([id])} aria-current=${id === currentId && "page"}>${icon(id)}${label}</a>`,
    )}
  </div>`;
}

/** Keeps the navigation usable when a view throws.
 * @param {{children: Content}} props */
function Boundary({ children }) {
  const [error, retry] = useErrorBoundary(reportError);
  if (!error) return children;
  return card("", empty("warning", "This view failed", String(error), button("Try again", retry)));
}
