// Builds elements. Text from the server or the user is never parsed as HTML.

export const byId = id => document.getElementById(id);

/** Returns an element with some properties. A child is a node or a text. */
export function make(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

function makeHeadRow(cells) {
  return make("tr", {}, ...cells.map(content => make("th", {scope: "col"}, content)));
}

function makeBodyRow([name, ...cells]) {
  return make("tr", {}, make("th", {scope: "row"}, name), ...cells.map(content => make("td", {}, content)));
}

/** Returns a table that scrolls sideways if it is too wide. The first cell of each row is its name. */
export function makeTable(head, rows) {
  const table = make("table", {}, make("thead", {}, makeHeadRow(head)), make("tbody", {}, ...rows.map(makeBodyRow)));
  const region = make("div", {className: "wide", tabIndex: 0}, table);
  const hint = make("p", {className: "more", hidden: true}, "Scroll the table sideways for more columns →");
  return make("div", {}, region, hint);
}

/** Replaces the rows of the table in a container, which keeps its scroll position and its focus. */
export function updateTable(container, head, rows) {
  const fresh = makeTable(head, rows);
  const table = container.querySelector("table");
  if (table) table.replaceWith(fresh.querySelector("table"));
  else container.append(fresh);
}

export function showScrollHints() {
  for (const region of document.querySelectorAll(".wide")) {
    region.nextElementSibling.hidden = region.scrollWidth <= region.clientWidth;
  }
}

/** Returns a label above a bar that is filled to a share from 0 to 1. */
export function makeBar(share, label) {
  const fill = make("i", {});
  fill.style.width = `${Math.min(100, 100 * share)}%`;
  return make("span", {}, label, make("span", {className: "bar", ariaHidden: "true"}, fill));
}

export function makeDownloadLink(content, name, label) {
  // With this type, a browser never renders the file in our origin.
  const href = URL.createObjectURL(new Blob([content], {type: "application/octet-stream"}));
  return make("a", {href, download: name}, label);
}

export function showNotes(notes) {
  byId("notes").replaceChildren(...notes.map(note => make("p", {}, note)));
}

export function showAnswer(...nodes) {
  byId("answer").replaceChildren(...nodes);
  showScrollHints();
}
