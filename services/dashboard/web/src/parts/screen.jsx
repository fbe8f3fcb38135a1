// An xterm.js terminal that is connected to a process in a container, as with `kubectl exec -it`. It speaks the
// WebSocket protocol `v5.channel.k8s.io`, in which the first byte of each message is the number of a channel. This file
// is loaded on demand.

import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import { useLayoutEffect, useRef } from "preact/hooks";
import { socket } from "../api/http.js";
import { required } from "../model/required.js";
import { styleNonce } from "../theme.js";

/** @import { Status } from "kubernetes-types/meta/v1" */

const STDIN_CHANNEL = 0;
const STATUS_CHANNEL = 3;
const RESIZE_CHANNEL = 4;

// xterm.js creates style elements and has no setting for the nonce that the Content Security Policy requires. It
// creates some through the global document, so the nonce is added there.
const createElement = document.createElement.bind(document);
document.createElement = (/** @type {string} */ name, /** @type {ElementCreationOptions=} */ options) => {
  const element = createElement(name, options);
  if (name === "style") element.nonce = styleNonce;
  return element;
};

/**
 * `path` is the pod's subresource `exec` with its query. `onEnd` gets the server's Status, if it has sent one.
 * @param {{path: string, onEnd: (status?: Status) => void}} props
 */
export function Screen({ path, onEnd }) {
  const element = useRef(/** @type {HTMLDivElement | null} */ (null));
  // biome-ignore lint/correctness/useExhaustiveDependencies: running the effect again would start another process.
  useLayoutEffect(() => {
    const parent = required(element.current);
    const { fontFamily, backgroundColor: background, color: foreground } = getComputedStyle(parent);
    const terminal = new Terminal({
      fontFamily,
      fontSize: 13,
      cursorBlink: true,
      screenReaderMode: true,
      theme: { background, foreground },
    });
    const fit = new FitAddon();
    terminal.loadAddon(fit);
    terminal.open(parent);
    // Shift+Tab is left to the browser, so that a keyboard user can leave the terminal.
    terminal.attachCustomKeyEventHandler(({ key, shiftKey }) => !(key === "Tab" && shiftKey));
    const webSocket = socket(path, "v5.channel.k8s.io");
    /** @type {(number: number, text: string) => void} */
    const send = (number, text) => {
      if (webSocket.readyState === WebSocket.OPEN)
        webSocket.send(new TextEncoder().encode(String.fromCharCode(number) + text));
    };
    const resize = () => {
      fit.fit();
      send(RESIZE_CHANNEL, JSON.stringify({ Width: terminal.cols, Height: terminal.rows }));
    };
    /** @type {Status | undefined} */
    let status;
    webSocket.binaryType = "arraybuffer";
    webSocket.onopen = () => {
      resize();
      terminal.focus();
      parent.dataset.state = "open";
    };
    webSocket.onmessage = ({ data }) => {
      const [number] = new Uint8Array(data, 0, 1);
      const bytes = new Uint8Array(data, 1);
      if (number !== STATUS_CHANNEL) terminal.write(bytes);
      else if (bytes.length) status = JSON.parse(new TextDecoder().decode(bytes));
    };
    webSocket.onclose = () => {
      delete parent.dataset.state;
      onEnd(status);
    };
    terminal.onData((text) => send(STDIN_CHANNEL, text));
    const observer = new ResizeObserver(resize);
    observer.observe(parent);
    return () => {
      webSocket.onclose = null;
      webSocket.close();
      observer.disconnect();
      terminal.dispose();
    };
  }, []);
  return <div class="screen" ref={element} />;
}
