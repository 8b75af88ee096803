// Requests to /api/v1. The paths are relative, so that the page also works below a proxy's path.

import { setConnection, setOutdated } from "./header";
import { Parameters, target } from "./route";

const API = "api/v1/";
const RECONNECT_MS = 2000;
/** A stream that is silent for this long is checked with a request, which may take as long again. */
const SILENCE_MS = 5000;

export class ApiError extends Error {
  constructor(message: string, readonly status: number) {
    super(message);
  }
}

/** A query's latest result. It has neither field while it loads, and both if a later attempt has failed. */
export interface Result<T> {
  value?: T;
  error?: ApiError;
}

export type Results<T> = { [K in keyof T]: Result<T[K]> };

export function asError(error: unknown): ApiError {
  return error instanceof ApiError ? error : new ApiError(error instanceof Error ? error.message : String(error), 0);
}

async function request<T>(path: string, init: RequestInit): Promise<T> {
  // A URL that the visitor opened with a password is not a valid base for a request.
  const response = await fetch(new URL(API + path, location.origin + location.pathname), init).catch(() => null);
  const body: unknown = await response?.json().catch(() => null);
  init.signal?.throwIfAborted();
  // A proxy answers for a dead node, but not in JSON.
  setConnection(response && body ? "reachable" : "lost");
  if (!response || !body) throw new ApiError("this node does not answer", 0);
  if (!response.ok) throw new ApiError((body as { error?: string }).error ?? response.statusText, response.status);
  // The visitor's data come from no broker.
  if (path !== "visitor") setOutdated(body);
  return body as T;
}

export function get<T>(path: string, signal?: AbortSignal): Promise<T> {
  return request(path, { signal });
}

/** Sends a position in the body if it is too long for a proxy's limit on URLs. */
export function search<T>(topic: string, parameters: Parameters, position: Record<string, string>, signal: AbortSignal): Promise<T> {
  const [path, body] = [["topics", topic, "search"], JSON.stringify(position)];
  return body.length < 2000 ? get(target(path, { ...parameters, ...position }), signal) : request(target(path, parameters), { method: "POST", body, signal });
}

/** Changes something. Other sites cannot make a browser send the header. */
export function act<T>(method: string, path: string, body: object = {}): Promise<T> {
  return request(path, { method, headers: { "Zwirn-Request": "page" }, body: JSON.stringify(body) });
}

/** Renders the loading state at once, and the result when it arrives. */
export async function once<T>(path: string, signal: AbortSignal, render: (result: Result<T>) => void): Promise<void> {
  render({});
  const result = await get<T>(path, signal).then((value) => ({ value }), (error) => ({ error: asError(error) }));
  if (!signal.aborted) render(result);
}

/** Renders after every change of a query's result. All queries share one stream, which a hidden tab closes. */
export function live<T>(queries: Record<keyof T & string, string>, signal: AbortSignal, render: (results: Results<T>) => void): void {
  const results: Record<string, Result<unknown>> = Object.fromEntries(Object.keys(queries).map((name) => [name, {}]));
  const draw = (): void => render(results as Results<T>);
  let stream: EventSource | undefined;
  let retry = 0;
  let lastEventAt = Date.now();
  const fail = (error: unknown): void => {
    for (const result of Object.values(results)) result.error = asError(error);
    if (!signal.aborted) draw();
  };
  // A frozen node keeps the stream open, and its last results would look current.
  const checkNode = (): void => {
    if (document.hidden || Date.now() - lastEventAt < SILENCE_MS) return;
    const [asked, timeout] = [Date.now(), AbortSignal.timeout(SILENCE_MS)];
    get("visitor", timeout).catch(() => {
      if (!timeout.aborted || signal.aborted || lastEventAt > asked) return;
      setConnection("lost");
      fail(new ApiError("this node does not answer", 0));
      connect();
    });
  };
  const connect = (): void => {
    stream?.close();
    clearTimeout(retry);
    if (signal.aborted || document.hidden) return;
    stream = new EventSource(new URL(API + target(["live", ""], queries), location.origin + location.pathname));
    stream.onopen = () => setConnection("live");
    stream.onerror = () => {
      stream?.close();
      retry = window.setTimeout(connect, RECONNECT_MS);
      // This request tells a dead node from one that refuses the visitor.
      get("visitor", signal).catch(fail);
    };
    for (const name of Object.keys(queries)) {
      stream.addEventListener(name, (event: MessageEvent<string>) => {
        const value = JSON.parse(event.data) as { error?: string; status: number };
        lastEventAt = Date.now();
        if (!value.error) setOutdated(value);
        // The last value stays while the cluster fails, but not once its subject is gone.
        results[name] = value.error ? { value: value.status >= 500 ? results[name].value : undefined, error: new ApiError(value.error, value.status) } : { value };
        draw();
      });
    }
  };
  const ages = setInterval(() => {
    draw();
    checkNode();
  }, SILENCE_MS);
  document.addEventListener("visibilitychange", connect, { signal });
  signal.addEventListener("abort", () => {
    clearInterval(ages);
    connect();
  });
  draw();
  connect();
}
