// Components with large libraries (CodeMirror and xterm.js) or texts. They are fetched when they are first shown, which
// keeps the first load of the page small.

import { lazy } from "./basics.jsx";

const editors = () => import("./editors.jsx");
export const ObjectEditor = lazy(editors, "ObjectEditor");
export const NewObjects = lazy(editors, "NewObjects");
export const ConfigEditor = lazy(editors, "ConfigEditor");
export const ValueDifference = lazy(editors, "ValueDifference");
export const Screen = lazy(() => import("./screen.jsx"), "Screen");
export const Runbook = lazy(() => import("../pages/runbook.jsx"), "Runbook");
