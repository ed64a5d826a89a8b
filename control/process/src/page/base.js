"use strict";

const get = (id) => document.getElementById(id);

// Creates an element, and skips null content. Strings become text, never HTML: other nodes and the
// cluster's users control parts of them.
function el(name, attributes, ...content) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    element.setAttribute(key, value);
  }
  element.append(...content.flat().filter((it) => it !== null));
  return element;
}
