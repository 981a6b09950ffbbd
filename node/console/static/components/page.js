// Provides the building blocks of a view.

import { relative, timestamp } from "../lib/format.js";
import { html, useEffect } from "../lib/ui.js";

/** @import { Content } from "../lib/ui.js" */
/** @typedef {"good" | "warning" | "critical" | "info" | "neutral"} Tone */

/** @param {{title: string, parents?: [string, string][], badges?: Content, summary?: Content,
 *   actions?: Content, children?: Content}} props `parents` are pairs of a label and a link. */
export function Page({ title, parents = [], badges, summary, actions, children }) {
  useEffect(() => {
    document.title = `${title} · quorumq`;
  }, [title]);
  const trail = parents.map(([label, link]) => html`<a href=${link}>${label}</a>`);
  return html`<header class="page-header">
      <div>
        ${trail.length > 0 && html`<nav class="breadcrumbs" aria-label="Breadcrumb">${trail}</nav>`}
        <div class="row"><h1 title=${title}>${title}</h1>${badges}</div>
        ${summary && html`<p class="muted">${summary}</p>`}
      </div>
      <div class="row">${actions}</div>
    </header>
    ${children}`;
}

/** @param {string} title
 * @param {Content} content
 * @param {Content} [actions] */
export function card(title, content, actions) {
  return html`<section class="card" aria-label=${title || undefined}>
    ${title && html`<header><h2>${title}</h2><div class="row">${actions}</div></header>`}${content}
  </section>`;
}

/** Returns the tab that a link names, or the first one if there is no such tab.
 * @param {Record<string, string>} labels
 * @param {string} [id] */
export function knownTab(labels, id = "") {
  return Object.hasOwn(labels, id) ? id : Object.keys(labels)[0];
}

/** @param {Record<string, string>} labels The label of each tab's id.
 * @param {string} current
 * @param {(id: string) => string} linkOf */
export function tabs(labels, current, linkOf) {
  return html`<nav class="tabs" aria-label="Sections">
    ${Object.entries(labels).map(
      ([id, label]) =>
        html`<a href=${linkOf(id)} aria-current=${id === current && "page"}>${label}</a>`,
    )}
  </nav>`;
}

/** @param {string} name
 * @param {Record<string, string>} labels The label of each value.
 * @param {string} current
 * @param {(value: string) => void} choose */
export function segmented(name, labels, current, choose) {
  return html`<div class="segmented" role="group" aria-label=${name}>
    ${Object.entries(labels).map(
      ([value, label]) =>
        html`<button type="button" aria-pressed=${value === current} onClick=${() => choose(value)}>
          ${label}
        </button>`,
    )}
  </div>`;
}

/** @param {Tone} tone
 * @param {Content} label */
export function badge(tone, label) {
  return html`<span class="badge ${tone}">${label}</span>`;
}

/** @param {{label: string, value: Content, note?: Content, tone?: Tone | false}[]} items */
export function tiles(items) {
  return html`<dl class="tiles">
    ${items.map(
      ({ label, value, note, tone }) =>
        html`<div class="card">
          <dt>${label}</dt>
          <dd class="figure ${tone || ""}">${value}</dd>
          <dd class="muted">${note}</dd>
        </div>`,
    )}
  </dl>`;
}

/** Lists labelled values, leaving out those that are undefined or empty.
 * @param {Record<string, Content>} values */
export function facts(values) {
  const given = Object.entries(values).filter(([, value]) => value !== undefined && value !== "");
  return html`<dl class="facts">
    ${given.map(([label, value]) => html`<dt>${label}</dt><dd>${value}</dd>`)}
  </dl>`;
}

/** @param {string} label
 * @param {(event: {currentTarget: HTMLButtonElement}) => void} onClick
 * @param {{kind?: string, allowed?: boolean}} [options] `kind` lists CSS classes. */
export function button(label, onClick, { kind = "", allowed = true } = {}) {
  const title = allowed ? undefined : "Your ACL entries do not allow this";
  return html`<button type="button" class=${kind} disabled=${!allowed} title=${title} onClick=${onClick}>
    ${label}
  </button>`;
}

/** @param {string} target
 * @param {Content} label */
export function link(target, label) {
  return html`<a href=${target}>${label}</a>`;
}

/** @param {Content} text */
export function code(text) {
  return html`<code>${text}</code>`;
}

/** @param {number | undefined} ms */
export function when(ms) {
  return html`<time title=${timestamp(ms, true)}>${relative(ms)}</time>`;
}

/** @param {string} label
 * @param {number | undefined} share From 0 to 1, or undefined if it is unknown.
 * @param {Content} caption
 * @param {Tone} [tone] */
export function bar(label, share, caption, tone = "info") {
  const value = share === undefined ? {} : { value: share };
  return html`<div class="bar">
    <progress class=${tone} aria-label=${label} max="1" ...${value} /><span>${caption}</span>
  </div>`;
}
