// Watches the objects on which Ingresses depend, for the verdicts of `model/ingress.js`.

import { useMemo } from "preact/hooks";
import { ingressContext } from "../model/ingress.js";
import { useRights } from "./cluster.js";
import { useAllowedList } from "./watch.js";

/** A longer list is abandoned, and the backends then count as unchecked. */
const MAX_OBJECTS = 10_000;

/**
 * Watches nothing unless `isEnabled`. An empty `namespace` stands for all.
 * @param {string | undefined} namespace
 * @param {boolean} isEnabled
 */
export function useIngressContext(namespace, isEnabled) {
  const can = useRights(namespace);
  const options = { namespace, maxObjects: MAX_OBJECTS };
  const classes = useAllowedList(can, isEnabled && "ingressclasses.networking.k8s.io");
  const services = useAllowedList(can, isEnabled && "services", options);
  const slices = useAllowedList(can, isEnabled && "endpointslices.discovery.k8s.io", options);
  return useMemo(() => {
    /**
     * An object that is absent from a partial list may still exist.
     * @type {<T>(list: import("../types.d.ts").ListResult<T>) => T[] | undefined}
     */
    const whole = ({ data, isPartial }) => (isPartial ? undefined : data);
    return {
      ...ingressContext({ classes: whole(classes), services: whole(services), slices: whole(slices) }),
      isLoading: [classes, services, slices].some((it) => !it.off && !it.error && (!it.data || it.isPartial)),
    };
  }, [classes, services, slices]);
}
