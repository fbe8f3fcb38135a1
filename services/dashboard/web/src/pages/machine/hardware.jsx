// The tab with a machine's disks, file systems, network interfaces and devices.

import { decode, useCall } from "../../api/machines.js";
import { bytes } from "../../model/format.js";
import { Meter, Prose, Status, TableCard } from "../../parts/basics.jsx";

/** @import { DevicesResponse, MountsResponse } from "../../api/machine-api.d.ts" */
/** @import { MachineTabProps, Tone } from "../../types.d.ts" */

const POLL_INTERVAL_MS = 30_000;

/** @type {Record<string, Tone>} */
const LINK_TONES = { up: "good", down: "idle" };

/**
 * An entry of the device inventory, which the call Devices returns as JSON.
 * @typedef {object} Device
 * @property {string} name
 * @property {string} kind
 * @property {string} [vendorName]
 * @property {string} [productName]
 * @property {string} [driver]
 * @property {string} [deviceClass]
 * @property {string} [withheld] Why the device is not offered to pods.
 * @property {string} [problem]
 * @property {{pods: string[]}[]} [allocations]
 */

/**
 * Returns the devices that `cortenctl get devices` shows without `--all`.
 * @param {DevicesResponse} response
 */
function devicesOf(response) {
  /** @type {Device[]} */
  const devices = JSON.parse(decode(response.devices));
  return devices.filter(({ kind, deviceClass }) => deviceClass || !["bridge", "other"].includes(kind));
}

/**
 * Returns one mount for each block device. The read-only system images are left out, since they are always full.
 * @param {MountsResponse} response
 */
function writable({ mounts }) {
  const real = mounts.filter(({ device, filesystem }) => device.includes("/") && filesystem !== "squashfs");
  return [...Map.groupBy(real, ({ device }) => device).values()].map(([first]) => first);
}

/** @param {MachineTabProps} props */
export const Hardware = ({ address }) => (
  <>
    <TableCard
      title="Disks"
      of={useCall(address, "Disks", POLL_INTERVAL_MS)}
      pick={({ disks }) => disks}
      empty="No disks were found."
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
      title="Filesystems"
      of={useCall(address, "Mounts", POLL_INTERVAL_MS)}
      pick={writable}
      empty="No filesystem is mounted from a disk."
      columns={{
        "Mount point": ({ mountPoint }) => mountPoint,
        Device: ({ device }) => device,
        Type: ({ filesystem }) => filesystem,
        Used: ({ usage, error }) =>
          usage ? (
            <Meter
              value={Number(usage.usedBytes)}
              total={Number(usage.sizeBytes)}
              text={`${bytes(+usage.usedBytes)} of ${bytes(+usage.sizeBytes)}`}
            />
          ) : (
            error
          ),
      }}
    />
    <TableCard
      title="Network interfaces"
      of={useCall(address, "Links", POLL_INTERVAL_MS)}
      pick={({ links }) => links}
      empty="The machine has no network interfaces."
      columns={{
        Name: ({ name }) => name,
        State: ({ state }) => <Status tone={LINK_TONES[state] ?? "warn"}>{state}</Status>,
        Kind: ({ kind, master }) => kind + (master && `, in ${master}`),
        Addresses: ({ addresses }) => <Prose>{addresses.join(", ")}</Prose>,
        "MAC address": ({ hardwareAddress }) => hardwareAddress,
        Speed: ({ speedMbps }) => speedMbps && `${speedMbps} Mbit/s`,
        MTU: ({ mtu }) => mtu,
        Switch: ({ neighbors = [] }) => neighbors.map(({ switchName, port }) => `${switchName} ${port}`).join(", "),
      }}
    />
    <TableCard
      title="Devices"
      of={useCall(address, "Devices", POLL_INTERVAL_MS)}
      pick={devicesOf}
      empty="No PCI or USB devices were found."
      columns={{
        Name: ({ name }) => name,
        Kind: ({ kind }) => kind,
        Product: ({ vendorName = "", productName = "" }) => <Prose>{`${vendorName} ${productName}`}</Prose>,
        Driver: ({ driver }) => driver,
        DeviceClass: ({ deviceClass, withheld }) => deviceClass ?? withheld,
        Health: ({ problem }) => <Status tone={problem ? "bad" : "good"}>{problem ?? "Healthy"}</Status>,
        "Used by": ({ allocations = [] }) => allocations.flatMap(({ pods }) => pods).join(", "),
      }}
    />
  </>
);
