// Converts record content between bytes, base64, text, JSON and hex.

const strictUtf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const lenientUtf8 = new TextDecoder("utf-8", { ignoreBOM: true });
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;
const INDENT_LEVELS_MAX = 40;

/** @param {string} base64 */
export function fromBase64(base64) {
  const binary = atob(base64);
  const bytes = new Uint8Array(binary.length);
  for (let i = 0; i < binary.length; i++) bytes[i] = binary.charCodeAt(i);
  return bytes;
}

/** @param {Uint8Array} bytes */
export function toBase64(bytes) {
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}

/** @param {string} text */
export function fromText(text) {
  return new TextEncoder().encode(text);
}

/** Returns the text, or undefined if the bytes are not printable UTF-8.
 * @param {Uint8Array} bytes */
export function asText(bytes) {
  if (bytes.some((byte) => byte < 9)) return undefined;
  try {
    return strictUtf8.decode(bytes);
  } catch {
    return undefined;
  }
}

/** Returns the text, with a replacement character for each invalid sequence.
 * @param {Uint8Array} bytes */
export function toText(bytes) {
  return lenientUtf8.decode(bytes);
}

/** Returns undefined unless `text` consists of pairs of hex digits and white space.
 * @param {string} text */
export function fromHex(text) {
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) return undefined;
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => Number.parseInt(pair, 16));
}

/** @param {Uint8Array} bytes */
export function toHex(bytes) {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");
}

/** Formats like `hexdump -C`.
 * @param {Uint8Array} bytes */
export function hexDump(bytes) {
  const lines = [];
  for (let start = 0; start < bytes.length; start += 16) {
    const row = bytes.subarray(start, start + 16);
    const text = String.fromCharCode(...row.map((byte) => (byte > 31 && byte < 127 ? byte : 46)));
    lines.push(`${start.toString(16).padStart(8, "0")}  ${toHex(row).padEnd(47)}  |${text}|`);
  }
  return lines.join("\n");
}

/** Returns the start of the content.
 * @param {Uint8Array | null} bytes */
export function preview(bytes) {
  if (bytes === null) return "null";
  const start = bytes.subarray(0, 240);
  // The cut may fall inside a character, which has up to four bytes.
  for (let cut = 0; cut <= (start.length < bytes.length ? 3 : 0); cut++) {
    const text = asText(start.subarray(0, start.length - cut));
    if (text !== undefined) return start.length < bytes.length ? `${text}…` : text;
  }
  return `0x ${toHex(start)}${start.length < bytes.length ? " …" : ""}`;
}

/** Returns all of the content, as text or else in hex.
 * @param {Uint8Array | null} bytes */
export function wholeText(bytes) {
  if (bytes === null) return "null";
  return asText(bytes) ?? `0x ${toHex(bytes)}`;
}

/** Indents JSON and classifies its tokens, or returns undefined if `text` is not JSON.
 * It works on the source text, because parsing would round large numbers and drop repeated keys.
 * @param {string} text */
export function jsonTokens(text) {
  try {
    JSON.parse(text);
  } catch {
    return undefined;
  }
  const tokens = text.match(JSON_TOKEN) ?? [];
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, INDENT_LEVELS_MAX))}`;
  return tokens.map((token, index) => {
    if (token === "{" || token === "[") {
      depth++;
      return { kind: "", text: token + newLine() };
    }
    if (token === "}" || token === "]") {
      depth--;
      return { kind: "", text: newLine() + token };
    }
    if (token === ",") return { kind: "", text: `,${newLine()}` };
    if (token === ":") return { kind: "", text: ": " };
    if (/^[{[]/.test(token)) return { kind: "", text: token.replace(/\s/g, "") };
    if (!token.startsWith('"')) return { kind: "literal", text: token };
    return { kind: tokens[index + 1] === ":" ? "name" : "string", text: token };
  });
}
