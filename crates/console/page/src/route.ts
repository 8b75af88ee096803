// The URL's fragment holds the whole state of a view, so that a link shows a colleague the same thing.

export type Parameters = Record<string, string | number | null | undefined>;

export interface Route {
  path: string[];
  query: Record<string, string>;
}

/** Builds `a/b?c=d` for a fragment or for the API, and leaves out empty parameters. */
export function target(path: (string | number)[], parameters: Parameters = {}): string {
  const given = Object.entries(parameters).filter(([, value]) => value !== undefined && value !== null && value !== "");
  const query = given.map(([name, value]) => `${name}=${encodeURIComponent(String(value))}`).join("&");
  return path.map(encodeURIComponent).join("/") + (query && `?${query}`);
}

export function address(path: (string | number)[], parameters: Parameters = {}): string {
  return `#/${target(path, parameters)}`;
}

export function currentRoute(): Route {
  const [, path = "", query = ""] = /^#\/([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  const decode = (part: string): string => {
    try {
      return decodeURIComponent(part);
    } catch {
      return part;
    }
  };
  return { path: path.split("/").map(decode), query: Object.fromEntries(new URLSearchParams(query)) };
}

/** Changes parameters of the URL without rendering the view again. */
export function amendRoute(changes: Parameters): void {
  const { path, query } = currentRoute();
  history.replaceState(null, "", address(path, { ...query, ...changes }));
}
