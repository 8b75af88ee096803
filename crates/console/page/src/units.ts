// Durations and sizes in settings. The arithmetic uses BigInt, because settings go up to 2^63 − 1.

/** Each unit has its size and its names. The first name is the one that the page writes. */
type Units = [bigint, ...string[]][];

const TIMES: Units = [[86_400_000n, "days", "day", "d"], [3_600_000n, "h", "hour", "hours"], [60_000n, "min", "minute", "minutes"], [1000n, "s", "second", "seconds"], [1n, "ms"]];
const SIZES: Units = [[1n << 40n, "TiB"], [10n ** 12n, "TB"], [1n << 30n, "GiB"], [10n ** 9n, "GB"], [1n << 20n, "MiB"], [10n ** 6n, "MB"], [1024n, "KiB"], [1000n, "kB"], [1n, "B", "bytes"]];
const LONG_MAX = String(2n ** 63n - 1n);

function unitsOf(key: string): Units | null {
  return key.endsWith(".ms") ? TIMES : key.endsWith(".bytes") ? SIZES : null;
}

/** Returns the value that stands for "unlimited". Only the two retention keys use −1 for that. */
function unlimited(key: string): string {
  return /^retention\.(ms|bytes)$/.test(key) ? "-1" : LONG_MAX;
}

export function unitHint(key: string): string | undefined {
  return unitsOf(key)?.map(([, name]) => name).reverse().join(", ");
}

/** Returns `7 days` for 604800000, or `null` if no larger unit expresses the value exactly. */
export function withUnit(key: string, value: string): string | null {
  const units = unitsOf(key);
  if (units && value === unlimited(key)) return "unlimited";
  if (!units || !/^[1-9]\d*$/.test(value)) return null;
  const [size, name] = units.find(([size]) => BigInt(value) % size === 0n)!;
  const amount = BigInt(value) / size;
  return size === 1n ? null : `${amount} ${name === "days" && amount === 1n ? "day" : name}`;
}

/** Converts `1.5 h` or `2GiB` to the number that the broker expects. Other keys keep their text. */
export function withoutUnit(key: string, text: string): string {
  const units = unitsOf(key);
  if (!units || /^-?\d+$/.test(text)) return text;
  if (text === "unlimited") return unlimited(key);
  const [, whole, fraction = "", name] = /^(\d+)(?:\.(\d+))?\s*([a-z]+)$/i.exec(text) ?? [];
  const unit = units.find(([, ...names]) => names.some((known) => known.toLowerCase() === name?.toLowerCase()));
  if (!unit) throw new Error(`${key} needs a number, which may have one of the units ${unitHint(key)}`);
  const [scaled, divisor] = [BigInt(whole + fraction) * unit[0], 10n ** BigInt(fraction.length)];
  if (scaled % divisor !== 0n) throw new Error(`${text} is not a whole number of ${units.at(-1)!.at(-1)}`);
  return String(scaled / divisor);
}
