// The table of Kubernetes events that the overview and the page of each object show.

import { eventTime, newestFirst } from "../model/health.js";
import { Age, ObjectLink, Prose, Status, TableCard } from "./basics.jsx";

/** @import { ComponentChildren } from "preact" */
/** @import { KubeEvent, Result } from "../types.d.ts" */

/**
 * Shows the latest `limit` events of a list. `withObject` adds a column for the object that each event is about.
 * @param {object} props
 * @param {Result<KubeEvent[]>} props.of
 * @param {string} [props.title]
 * @param {number} [props.limit]
 * @param {boolean} [props.withObject]
 * @param {string} [props.empty]
 * @param {ComponentChildren} [props.aside]
 */
export const Events = ({
  title = "Events",
  of,
  limit = 30,
  withObject,
  empty = "No events in the last hour.",
  aside,
}) => (
  <TableCard
    title={title}
    of={of}
    aside={aside}
    pick={(events) => newestFirst(events).slice(0, limit)}
    empty={empty}
    columns={{
      Reason: ({ type, reason }) => <Status tone={type === "Warning" ? "warn" : "idle"}>{reason}</Status>,
      Object:
        withObject &&
        (({ involvedObject: { apiVersion, kind, namespace, name } }) => (
          <ObjectLink {...{ apiVersion, kind, namespace, name }} />
        )),
      Message: ({ message }) => <Prose>{message}</Prose>,
      Count: (event) => event.series?.count ?? event.count ?? 1,
      Age: (event) => <Age of={eventTime(event)} />,
    }}
  />
);
