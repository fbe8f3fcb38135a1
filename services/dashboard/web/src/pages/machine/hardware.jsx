import { decode, useCall } from "../../api/machines.js";
import { bytes } from "../../model/format.js";
import { Meter, Prose, Status, TableCard } from "../../parts/basics.jsx";

const POLL_INTERVAL_MS = 30_000;

/** As `cortenctl get devices` without `--all`. */
const devicesOf = ({ devices }) =>
  JSON.parse(decode(devices)).filter(({ kind, deviceClass }) => deviceClass || !["bridge", "other"].includes(kind));

/** Each once, and without the images of the system, which are always full. */
function writable({ mounts }) {
  const real = mounts.filter(({ device, filesystem }) => device.includes("/") && filesystem !== "squashfs");
  return [...Map.groupBy(real, ({ device }) => device).values()].map(([first]) => first);
}

export const Hardware = ({ address }) => (
  <>
    <TableCard
      title="Disks"
      of={useCall(address, "Disks", POLL_INTERVAL_MS)}
      pick={({ disks }) => disks}
      empty="The machine sees no disk."
      columns={{
        Device: ({ device }) => device,
        Size: ({ sizeBytes }) => bytes(+sizeBytes),
        Kind: ({ kind, transport }) => [kind, transport].filter(Boolean).join(", "),
        Model: ({ model }) => model,
        Serial: ({ serial }) => serial,
        Contents: ({ contents }) => <Prose>{contents}</Prose>,
      }}
    />
    <TableCard
      title="File systems"
      of={useCall(address, "Mounts", POLL_INTERVAL_MS)}
      pick={writable}
      empty="None is on a disk."
      columns={{
        "Mount point": ({ mountPoint }) => mountPoint,
        Device: ({ device }) => device,
        Type: ({ filesystem }) => filesystem,
        Used: ({ usage, error }) =>
          usage ? (
            <Meter
              value={usage.usedBytes}
              total={usage.sizeBytes}
              text={`${bytes(+usage.usedBytes)} of ${bytes(+usage.sizeBytes)}`}
            />
          ) : (
            error
          ),
      }}
    />
    <TableCard
      title="Links"
      of={useCall(address, "Links", POLL_INTERVAL_MS)}
      pick={({ links }) => links}
      empty="The machine has no link."
      columns={{
        Name: ({ name }) => name,
        State: ({ state }) => <Status tone={{ up: "good", down: "idle" }[state] ?? "warn"}>{state}</Status>,
        Kind: ({ kind, master }) => kind + (master && `, in ${master}`),
        Addresses: ({ addresses }) => <Prose>{addresses.join(", ")}</Prose>,
        "Hardware address": ({ hardwareAddress }) => hardwareAddress,
        Speed: ({ speedMbps }) => speedMbps && `${speedMbps} Mbit/s`,
        MTU: ({ mtu }) => mtu,
      }}
    />
    <TableCard
      title="Devices"
      of={useCall(address, "Devices", POLL_INTERVAL_MS)}
      pick={devicesOf}
      empty="The machine has no PCI or USB device of note."
      columns={{
        Name: ({ name }) => name,
        Kind: ({ kind }) => kind,
        Product: ({ vendorName = "", productName = "" }) => <Prose>{`${vendorName} ${productName}`}</Prose>,
        Driver: ({ driver }) => driver,
        Class: ({ deviceClass, withheld }) => deviceClass ?? withheld,
        Health: ({ problem }) => <Status tone={problem ? "bad" : "good"}>{problem ?? "Healthy"}</Status>,
        "Used by": ({ allocations = [] }) => allocations.flatMap(({ pods }) => pods).join(", "),
      }}
    />
  </>
);
