// Asks for input or confirmation in a dialog, runs an action and shows its error in place.

import { ApiError } from "../lib/api.js";
import { inTermsOf } from "../lib/field-errors.js";
import { exactQuantity, parseQuantity, timestamp } from "../lib/format.js";
import { refresh } from "../lib/query.js";
import { html, useEffect, useId, useRef, useState } from "../lib/ui.js";
import { closeDialog, Dialog, openDialog } from "./dialog.js";
import { notice } from "./states.js";
import { toast } from "./toasts.js";

/** @import { Content } from "../lib/ui.js" */
/** @typedef {Record<string, any>} Values */

/** @typedef {object} Field
 * @property {string} name
 * @property {string} label
 * @property {"text" | "verbatim" | "password" | "lines" | "integer" | "size" | "duration"
 *   | "switch" | "datetime-local"} [type] Unlike text, verbatim input is not trimmed.
 * @property {Record<string, string>} [options] The label of each value to choose from.
 * @property {string} [help]
 * @property {string} [placeholder]
 * @property {string} [zero] What an integer of 0 means, if it is not to be read as a number.
 * @property {boolean} [required]
 * @property {boolean} [advanced] Hidden until the user asks for more settings.
 * @property {(inputs: Values) => boolean} [applies] Decides from the other inputs to show it. */

/** @typedef {object} FormOptions
 * @property {string} title
 * @property {Content} [explanation]
 * @property {Field[]} [fields]
 * @property {Values} [initial]
 * @property {string} submit The label of the button.
 * @property {boolean} [danger]
 * @property {string} [confirmName] Text that the user must type before submitting.
 * @property {boolean} [isPreview] If another form's `run` opens it, Cancel returns to that form.
 * @property {(values: Values, edited: Values) => Promise<Content>} run Gets undefined for each empty
 *   field, and returns a message of success. `edited` has only the fields that the user changed. */

const UNTRIMMED = ["verbatim", "password", "lines"];

/** Reopens the form whose `run` is in progress, with what was typed into it.
 * @type {(() => void) | undefined} */
let reopenSubmitted;

/** @param {FormOptions} options */
export function openForm(options) {
  openDialog(
    html`<${Form} ...${options} goBack=${options.isPreview ? reopenSubmitted : undefined} />`,
  );
}

/** @param {Field} field
 * @param {any} value */
function inputOf({ type, options }, value) {
  if (type === "switch") return Boolean(value);
  if (value === undefined) return options ? Object.keys(options)[0] : "";
  if (type === "datetime-local" && typeof value === "number")
    return timestamp(value).replace(" ", "T");
  return type === "size" || type === "duration" ? exactQuantity(value, type) : String(value);
}

/** @param {Field} field
 * @param {any} input */
function parse({ type, label }, input) {
  if (type === "switch") return input;
  const text = UNTRIMMED.includes(type ?? "") ? input : input?.trim();
  if (!text) return undefined;
  if (type === "datetime-local") return new Date(text).getTime();
  if (type !== "integer" && type !== "size" && type !== "duration") return text;
  const number = type === "integer" ? Number(/^\d+$/.exec(text)?.[0]) : parseQuantity(text, type);
  if (Number.isSafeInteger(number)) return number;
  if (number > 0) throw new Error(`${label} is too large.`);
  if (type === "duration" && text.endsWith("M"))
    throw new Error(`${label} is ambiguous. Write min for minutes, or months in days.`);
  const expected = {
    integer: "a whole number",
    size: "a size with a unit, such as 512 KiB or 10 GiB",
    duration: "a duration with a unit, such as 500 ms, 30 s, 5 min, 12 h or 7 d",
  };
  throw new Error(`${label} must be ${expected[type]}.`);
}

/** @param {unknown} error
 * @param {string} message */
function errorText(error, message) {
  if (!(error instanceof ApiError) || error.outcomeKnown) return message;
  return html`${message}<br />The action may have taken effect. Check before you repeat it.`;
}

/** @param {FormOptions & {typed?: Values, goBack?: () => void}} props */
function Form(props) {
  const { title, explanation, fields = [], initial = {}, submit, danger, confirmName, run } = props;
  const { isPreview, goBack } = props;
  const untouched = Object.fromEntries(
    fields.map((field) => [field.name, inputOf(field, initial[field.name])]),
  );
  const [inputs, setInputs] = useState(props.typed ?? untouched);
  /** @param {Field} field */
  const isEdited = ({ name }) => inputs[name] !== untouched[name];
  const [showsMore, setShowsMore] = useState(fields.some((it) => it.advanced && isEdited(it)));
  const [typedName, setTypedName] = useState("");
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState(/** @type {Content} */ (undefined));
  const open = useRef(true);
  useEffect(
    () => () => {
      open.current = false;
    },
    [],
  );
  const shown = fields.filter((field) => field.applies?.(inputs) ?? true);
  const advanced = shown.filter((field) => field.advanced);
  // Nobody can be expected to type a long name, or one with characters that a field drops.
  const isTypable = confirmName?.match(/^\P{C}{1,60}$/u) && confirmName.trim();
  const confirmation = confirmName === undefined ? undefined : isTypable || submit.toLowerCase();
  const unconfirmed = confirmation !== undefined && typedName !== confirmation;

  /** @param {Event} event */
  async function onSubmit(event) {
    event.preventDefault();
    if (busy || unconfirmed) return;
    setBusy(true);
    const reopen = () => openDialog(html`<${Form} ...${props} typed=${inputs} />`);
    reopenSubmitted = isPreview ? goBack : reopen;
    /** @param {Field[]} some */
    const valuesOf = (some) =>
      Object.fromEntries(some.map((field) => [field.name, parse(field, inputs[field.name])]));
    try {
      const message = await run(valuesOf(shown), valuesOf(shown.filter(isEdited)));
      // Without a message, `run` has opened another dialog.
      if (message && open.current) closeDialog();
      if (message) toast(message);
      refresh();
    } catch (failure) {
      const { blamed, text } = inTermsOf(/** @type {Error} */ (failure), shown);
      if (blamed.some((field) => field.advanced)) setShowsMore(true);
      if (open.current) setError(errorText(failure, text));
      else toast(html`${title}: ${errorText(failure, text)}`, "warning");
    }
    reopenSubmitted = undefined;
    setBusy(false);
  }

  /** @param {Field} field */
  const control = (field) =>
    html`<${Control} key=${field.name} field=${field} input=${inputs[field.name]}
      autofocus=${field === shown[0]}
      set=${(/** @type {string | boolean} */ input) => setInputs((old) => ({ ...old, [field.name]: input }))} />`;
  const nameField = { name: "confirmation", label: `Type ${confirmation} to confirm` };
  const cancel = goBack ?? closeDialog;
  /** @param {{currentTarget: HTMLDetailsElement}} event */
  const onToggle = ({ currentTarget }) => setShowsMore(currentTarget.open);
  return html`<${Dialog} title=${title} onClose=${cancel} kind=${fields.length > 4 ? "large" : ""}>
    <form onSubmit=${onSubmit}>
      <div class="dialog-body">
        ${explanation && html`<p>${explanation}</p>`}
        <div class="fields">
          ${shown.filter((field) => !field.advanced).map(control)}
          ${
            confirmName !== undefined &&
            html`<${Control} field=${nameField} input=${typedName} set=${setTypedName} autofocus=${!shown.length} />`
          }
        </div>
        ${
          advanced.length > 0 &&
          html`<details open=${showsMore} onToggle=${onToggle}><summary>More settings</summary><div class="fields">${advanced.map(control)}</div></details>`
        }
      </div>
      ${error && notice("critical", error)}
      <footer>
        <button type="button" autofocus=${!shown.length && !confirmName} onClick=${cancel}>Cancel</button>
        <button type="submit" class=${danger ? "danger" : "primary"} disabled=${unconfirmed} aria-busy=${busy}>
          ${submit}
        </button>
      </footer>
    </form>
  <//>`;
}

/** @param {{field: Field, input: any, set: (input: any) => void, autofocus: boolean}} props */
export function Control({ field, input, set, autofocus }) {
  const id = useId();
  const { type, options, label, help, placeholder, required } = field;
  /** @param {{currentTarget: HTMLInputElement}} event */
  const onInput = ({ currentTarget }) =>
    set(type === "switch" ? currentTarget.checked : currentTarget.value);
  const common = { id, autofocus, required, onInput, "aria-describedby": help && `${id}-help` };
  const typed = { ...common, placeholder, value: input, spellcheck: false };
  let element;
  if (options) {
    element = html`<select ...${common} value=${input}>
      ${Object.entries(options).map(([value, text]) => html`<option value=${value}>${text}</option>`)}
    </select>`;
  } else if (type === "switch") {
    element = html`<input type="checkbox" ...${common} checked=${input} />`;
  } else if (type === "lines") {
    element = html`<textarea rows="4" ...${typed} />`;
  } else {
    const kind = type === "password" || type === "datetime-local" ? type : "text";
    element = html`<input type=${kind} step=${type === "datetime-local" ? 1 : undefined} autocomplete=${type === "password" ? "new-password" : "off"} ...${typed} />`;
  }
  return html`<div class="field ${type ?? ""}">
    <label for=${id}>${label}</label>${element}${help && html`<small id="${id}-help">${help}</small>`}
  </div>`;
}
