import { eventTime, newestFirst } from "../model/health.js";
import { Age, ObjectLink, Prose, Status, TableCard } from "./basics.jsx";

/** The latest `limit` of a result with Events. */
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
