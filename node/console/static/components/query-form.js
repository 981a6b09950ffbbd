import { refresh } from "../lib/query.js";
import { href, navigate, useRoute } from "../lib/router.js";
import { html, useRef } from "../lib/ui.js";

// These parameters choose a part of a result or its presentation.
const VIEW_PARAMS = ["after", "page", "sort", "record", "format", "live"];

/** Returns a text that changes whenever the URL asks for another result.
 * @param {import("../lib/router.js").Params} params */
export function queryKey(params) {
  const asked = Object.entries(params).filter(([name]) => !VIEW_PARAMS.includes(name));
  return href([], Object.fromEntries(asked.sort()));
}

/** A toolbar whose named inputs become the URL's parameters when it is submitted. If those change
 * otherwise, as after Back, the inputs return to their default values.
 * @param {{children: import("../lib/ui.js").Content,
 *   convert?: (values: Record<string, string>) => import("../lib/router.js").Params}} props */
export function QueryForm({ children, convert = (values) => values }) {
  const { path, params } = useRoute();
  // A new key replaces the inputs. The form's own submission keeps them, and so their focus.
  const shown = useRef({ query: queryKey(params), submitted: "", key: 0 });
  if (queryKey(params) !== shown.current.query) {
    const { submitted, key } = shown.current;
    const query = queryKey(params);
    shown.current = { query, submitted: "", key: query === submitted ? key : key + 1 };
  }
  /** @param {SubmitEvent & {currentTarget: HTMLFormElement}} event */
  function onSubmit(event) {
    event.preventDefault();
    const entries = [...new FormData(event.currentTarget)].map(([name, it]) => [name, String(it)]);
    const values = convert(Object.fromEntries(entries));
    const target = href(path, values);
    shown.current.submitted = queryKey(values);
    if (target === location.hash) refresh();
    else navigate(target);
  }
  return html`<form key=${shown.current.key} class="toolbar" role="search" onSubmit=${onSubmit}>${children}</form>`;
}
