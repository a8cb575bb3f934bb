// Arithmetic on lists, and the spelling of numbers.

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
