// The large parts, which the first load leaves out.

import { lazy } from "./basics.jsx";

const editors = () => import("./editors.jsx");
export const ObjectEditor = lazy(editors, "ObjectEditor");
export const NewObjects = lazy(editors, "NewObjects");
export const ConfigEditor = lazy(editors, "ConfigEditor");
export const ValueDifference = lazy(editors, "ValueDifference");
export const Screen = lazy(() => import("./screen.jsx"), "Screen");
