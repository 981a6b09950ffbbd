// Shows rows with sorting, filtering and paging. Only one page is ever in the document.

import { count } from "../lib/format.js";
import { searchFor } from "../lib/names.js";
import { setParams, useRoute } from "../lib/router.js";
import { html } from "../lib/ui.js";
import { empty } from "./states.js";

/** @import { Content } from "../lib/ui.js" */

const PAGE_ROWS = 50;
const collator = new Intl.Collator("en", { numeric: true });

/** @template T
 * @typedef {object} Column
 * @property {string} label
 * @property {(row: T) => Content} cell
 * @property {(row: T) => string | number} [sort]
 * @property {"number" | "actions" | "wide" | "select"} [kind]
 * @property {Content} [heading] Replaces the label on the screen. */

/** @template T
 * @typedef {object} TableOptions
 * @property {string} label
 * @property {T[]} rows
 * @property {Column<T>[]} columns
 * @property {(row: T) => string | number} id
 * @property {Content} [empty] Shown instead of a table without rows.
 * @property {(row: T) => string} [search] Returns the text that the filter field searches.
 * @property {Content} [tools] Shown beside the filter field.
 * @property {number} [pageRows]
 * @property {string} [prefix] Distinguishes the URL parameters of several tables in one view. */

/** @template T
 * @param {TableOptions<T>} options */
export function table(options) {
  return html`<${Table} ...${options} />`;
}

/** Returns a sortable, right-aligned column.
 * @template T
 * @param {string} label
 * @param {(row: T) => number | null | undefined} value
 * @param {(value: number | null | undefined) => Content} [format]
 * @returns {Column<T>} */
export function numeric(label, value, format = count) {
  return {
    label,
    kind: "number",
    cell: (row) => format(value(row)),
    sort: (row) => value(row) ?? -1,
  };
}

/** Returns the rows that a table shows for the URL's parameters.
 * @template T
 * @param {Pick<TableOptions<T>, "rows" | "columns" | "search" | "prefix" | "pageRows">} options
 * @param {Record<string, string>} params */
export function pageOf({ rows, columns, search, prefix = "", pageRows = PAGE_ROWS }, params) {
  const isWanted = searchFor((params[`${prefix}q`] ?? "").trim());
  const matching = rows.filter((row) => !search || isWanted(search(row)));
  sortRows(matching, columns, params[`${prefix}sort`] ?? "");
  const pages = Math.max(1, Math.ceil(matching.length / pageRows));
  const page = Math.min(pages, Math.max(1, Number.parseInt(params[`${prefix}page`], 10) || 1));
  const first = (page - 1) * pageRows;
  const shown = matching.slice(first, first + pageRows);
  return { shown, first, total: matching.length, page, pages };
}

/** Removes the sorting of columns whose values are loaded only for the visible rows.
 * @template T
 * @param {Column<T>[]} columns */
export function unsortable(columns) {
  return columns.map((column) => ({ ...column, sort: undefined }));
}

/** @template T
 * @param {TableOptions<T>} props */
function Table(props) {
  const { label, rows, columns, id, search, tools, prefix = "", empty: nothing } = props;
  const { params } = useRoute();
  const [filterParam, sortParam, pageParam] = ["q", "sort", "page"].map((name) => prefix + name);
  const filter = search ? (params[filterParam] ?? "") : "";
  const order = params[sortParam] ?? "";
  const { shown, first, total, page, pages } = pageOf(props, params);

  /** @param {{currentTarget: HTMLInputElement}} event */
  const onInput = (event) =>
    setParams({ [filterParam]: event.currentTarget.value, [pageParam]: "" });
  const field =
    search &&
    rows.length > 0 &&
    html`<input type="search" placeholder="Filter" aria-label="Filter ${label}" value=${filter} onInput=${onInput} />`;
  const toolbar = (field || tools) && html`<div class="toolbar">${field}${tools}</div>`;
  if (!rows.length) return [toolbar, nothing];
  if (!shown.length) return [toolbar, empty("search", "Nothing matches the filter")];

  /** @param {string} next */
  const setOrder = (next) => setParams({ [sortParam]: next, [pageParam]: "" });
  return [
    toolbar,
    html`<div class="table">
      <table aria-label=${label}>
        <thead><tr>${columns.map((column) => heading(column, order, setOrder))}</tr></thead>
        <tbody onMouseOver=${revealCutText}>
          ${shown.map(
            (row) =>
              html`<tr key=${id(row)}>
                ${columns.map((column) => html`<td class=${column.kind}>${column.cell(row)}</td>`)}
              </tr>`,
          )}
        </tbody>
      </table>
    </div>`,
    pages > 1 &&
      pager(
        `${count(first + 1)}–${count(first + shown.length)} of ${count(total)}`,
        page > 1 && (() => setParams({ [pageParam]: page - 1 })),
        page < pages && (() => setParams({ [pageParam]: page + 1 })),
      ),
  ];
}

/** Gives a cell that is too narrow for its text a tooltip.
 * @param {{target: Element}} event */
function revealCutText({ target }) {
  const cell = target.closest("td");
  if (cell) cell.title = cell.scrollWidth > cell.clientWidth ? cell.textContent : "";
}

/** @param {Content} caption
 * @param {(() => void) | false} back
 * @param {(() => void) | false} forward */
export function pager(caption, back, forward, labels = ["Previous", "Next"]) {
  const buttons = [back, forward].map(
    (action, index) =>
      html`<button type="button" class="small" disabled=${!action} onClick=${action || undefined}>
        ${labels[index]}
      </button>`,
  );
  return html`<footer><span class="muted">${caption}</span><div class="row">${buttons}</div></footer>`;
}

/** @template T
 * @param {T[]} rows
 * @param {Column<T>[]} columns
 * @param {string} order A column's label, after a minus sign for descending order. */
function sortRows(rows, columns, order) {
  const key = columns.find((column) => column.label === order.replace(/^-/, ""))?.sort;
  if (!key) return;
  const direction = order.startsWith("-") ? -1 : 1;
  rows.sort((left, right) => {
    const [a, b] = [key(left), key(right)];
    return direction * (typeof a === "number" ? a - Number(b) : collator.compare(a, String(b)));
  });
}

/** @template T
 * @param {Column<T>} column
 * @param {string} order
 * @param {(order: string) => void} setOrder */
function heading({ label, kind, sort, heading }, order, setOrder) {
  if (!sort) {
    const text = html`<span class=${kind === "actions" ? "hidden-label" : ""}>${label}</span>`;
    return html`<th scope="col" class=${kind}>${heading ?? text}</th>`;
  }
  const direction =
    order === label ? "ascending" : order === `-${label}` ? "descending" : undefined;
  const descend = direction ? direction === "ascending" : kind === "number";
  return html`<th scope="col" class=${kind} aria-sort=${direction}>
    <button type="button" onClick=${() => setOrder(descend ? `-${label}` : label)}>${label}</button>
  </th>`;
}
