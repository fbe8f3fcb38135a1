// The appearance of the page: the light or dark theme, and whether the screen is as narrow as a phone's. The theme
// follows the operating system unless the user has chosen the other one.

import { persistentStore, store } from "./state.js";

const system = matchMedia("(prefers-color-scheme: dark)");
const systemTheme = () => (system.matches ? "dark" : "light");
const choice = persistentStore("theme", /** @type {string | null} */ (null));
export const theme = store("");

function apply() {
  document.documentElement.style.colorScheme = choice.get() ?? systemTheme();
  theme.set(choice.get() ?? systemTheme());
}

export function toggleTheme() {
  const next = theme.get() === "dark" ? "light" : "dark";
  choice.set(next === systemTheme() ? null : next);
}

choice.subscribe(apply);
system.addEventListener("change", apply);
apply();

/** The Content Security Policy allows only style elements with this nonce. The editor and the terminal add some. */
export const styleNonce = document.querySelector("meta[name=style-nonce]")?.getAttribute("content") ?? "";

const phone = matchMedia("(width < 800px)");
export const isNarrow = store(phone.matches);
phone.addEventListener("change", () => isNarrow.set(phone.matches));
