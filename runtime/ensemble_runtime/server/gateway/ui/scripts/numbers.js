// Arithmetic on lists, and the spelling of numbers.

const NUMBER = /^([-+]?)(?=[.,]?\d)0*(\d*)(?:[.,](\d*))?(e[-+]?\d+)?$/i;
export const THOUSANDS = /^[-+]?[1-9]\d{0,2},\d{3}$/;

export const sum = values => values.reduce((total, value) => total + value, 0);
export const product = values => values.reduce((total, value) => total * value, 1);
export const range = count => Array.from({length: count}, (_, index) => index);
export const argmax = values => values.reduce((best, value, index) => value > values[best] ? index : best, 0);

/** Rounds a measurement or a score. A predicted value is never rounded. */
export function formatNumber(number) {
  const isLarge = Math.abs(number) >= 100;
  return isLarge ? Math.round(number).toLocaleString("en") : String(Number(number.toPrecision(3)));
}

export function formatTime(seconds) {
  if (seconds === null) return "–";
  return seconds < 1 ? `${formatNumber(seconds * 1000)} ms` : `${formatNumber(seconds)} s`;
}

/** Formats an age, which needs no fractions. */
export function formatDuration(seconds) {
  if (seconds < 120) return `${Math.floor(seconds)} s`;
  return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
}

export const formatCount = (count, noun) => `${formatNumber(count)} ${noun}${count === 1 ? "" : "s"}`;
export const formatPercent = share => `${formatNumber(100 * share)}%`;

/** Parses JSON. An integer that a JavaScript number would round becomes a BigInt. */
export function parseJson(text) {
  return JSON.parse(text, (_, value, context) => {
    const isRounded = typeof value === "number" && !Number.isSafeInteger(value) && /^-?\d+$/.test(context?.source);
    return isRounded ? BigInt(context.source) : value;
  });
}

/** Parses JSON such that `JSON.stringify` writes each number as it was spelled, such as 19.90. */
export function parseJsonVerbatim(text) {
  return JSON.parse(text, (_, value, context) => {
    const hasSpelling = typeof value === "number" && context !== undefined;
    return hasSpelling ? JSON.rawJSON(context.source) : value;
  });
}

/** Returns a typed number with ASCII digits and signs, as spreadsheets and other keyboards may not write them. */
export const normalizeDigits = text => text.normalize("NFKC").replaceAll("−", "-").trim();

export const isMissingValue = text => /^(|nan|null|none|n\/?a)$/i.test(text);

/** Returns the JSON of a typed number, or undefined if it is none or is ambiguous, as 1,234 is. */
export function spellNumber(typed) {
  const text = normalizeDigits(typed);
  if (/^(NaN|-?Infinity)$/.test(text)) return text;
  if (isMissingValue(text)) return "null";
  const match = NUMBER.exec(text);
  if (!match || THOUSANDS.test(text)) return undefined;
  const [, sign, integer, fraction, exponent = ""] = match;
  const decimals = fraction === undefined ? "" : `.${fraction || "0"}`;
  return `${sign.replace("+", "")}${integer || "0"}${decimals}${exponent}`;
}

/** Returns the numbers of a list whose commas may be decimal ones, as in "6,1 2,8" or "6,1, 2,8", or else null. */
export function splitAtSpaces(text) {
  const words = normalizeDigits(text).split(/,?\s+/);
  const hasCommas = words.some(word => word.includes(","));
  return hasCommas && words.every(word => /^[-+]?\d+([.,]\d+)?$/.test(word)) ? words : null;
}
