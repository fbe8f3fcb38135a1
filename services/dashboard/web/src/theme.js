// Light or dark: the system's choice, unless the user has made another. And the width of a phone.

import { persistentStore, store } from "./state.js";

const system = matchMedia("(prefers-color-scheme: dark)");
const ofSystem = () => (system.matches ? "dark" : "light");
const choice = persistentStore("theme", null);
export const theme = store();

function apply() {
  document.documentElement.style.colorScheme = choice.get() ?? ofSystem();
  theme.set(choice.get() ?? ofSystem());
}

export function toggleTheme() {
  const next = theme.get() === "dark" ? "light" : "dark";
  choice.set(next === ofSystem() ? null : next);
}

choice.subscribe(apply);
system.addEventListener("change", apply);
apply();

/** Lets the editor and the terminal add their style sheets. */
export const styleNonce = document.querySelector("meta[name=style-nonce]").content;

const phone = matchMedia("(width < 800px)");
export const isNarrow = store(phone.matches);
phone.addEventListener("change", () => isNarrow.set(phone.matches));
