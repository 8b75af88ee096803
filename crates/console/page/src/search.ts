// A search in progress. The node searches one slice for each request, and this class continues it and follows new records.

import { ApiError, asError, search } from "./api";
import type { KafkaRecord, SearchSlice } from "./data";
import type { Parameters } from "./route";

const PAGE_RECORDS = 50;
/** A search pauses after this long, so that a forgotten tab does not read a whole topic. */
const RUN_MS = 30_000;
const FOLLOW_RECORDS = 200;
const FOLLOW_PAUSE_MS = 700;
/** Following keeps this many records in the list. */
export const LIST_MAX = 1000;

export function recordId(record: { partition: number; offset: number }): string {
  return `${record.partition}:${record.offset}`;
}

export class Search {
  records: KafkaRecord[] = [];
  /** The latest slice of the search through the existing records. */
  last?: SearchSlice;
  searched = 0;
  bytes = 0;
  /** The reasons why partitions could not be searched. */
  unsearched = new Map<number, string>();
  unsearchedCount = 0;
  undecoded = { count: 0, error: "" };
  /** New records that arrived too fast to be examined. */
  skipped = 0;
  isTrimmed = false;
  error?: ApiError;
  private mark?: string;
  private running?: AbortController;
  private following?: AbortController;

  constructor(private topic: string, private parameters: Parameters, private changed: () => void) {}

  get isRunning(): boolean {
    return this.running !== undefined;
  }

  get isOldestFirst(): boolean {
    return this.parameters.order === "oldest";
  }

  /** Some records were not read or not decoded, so a search without a match proves nothing about them. */
  get hasGaps(): boolean {
    return this.unsearchedCount > 0 || this.undecoded.count > 0;
  }

  get isFollowing(): boolean {
    return this.following !== undefined;
  }

  /** Searches on until it has another page of matches, its time is up, or nothing is left. */
  async run(): Promise<void> {
    const { signal } = (this.running = new AbortController());
    const [deadline, wanted] = [Date.now() + RUN_MS, this.records.length + PAGE_RECORDS];
    this.error = undefined;
    try {
      do {
        this.changed();
        const cursor = this.last?.cursor;
        const limit = Math.max(wanted - this.records.length, 1);
        this.last = await search<SearchSlice>(this.topic, { ...this.parameters, limit }, cursor ? { cursor } : {}, signal);
        this.mark ??= this.last.mark;
        this.add(this.last);
      } while (this.last.cursor && this.records.length < wanted && Date.now() < deadline);
    } catch (error) {
      if (signal.aborted) return;
      this.error = asError(error);
    }
    this.stop();
  }

  stop(): void {
    this.running?.abort();
    this.running = undefined;
    this.changed();
  }

  setFollowing(isOn: boolean): void {
    this.following?.abort();
    this.following = isOn ? new AbortController() : undefined;
    if (this.following) void this.follow(this.following.signal);
    this.changed();
  }

  private async follow(signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      if (this.mark !== undefined && !document.hidden) {
        try {
          await this.readNewRecords(this.mark, signal);
          this.error = undefined;
        } catch (error) {
          if (!signal.aborted) this.error = asError(error);
        }
        this.changed();
      }
      await new Promise((done) => setTimeout(done, FOLLOW_PAUSE_MS));
    }
  }

  private async readNewRecords(after: string, signal: AbortSignal): Promise<void> {
    const [parameters, deadline] = [{ ...this.parameters, limit: FOLLOW_RECORDS }, Date.now() + RUN_MS];
    const slices = [await search<SearchSlice>(this.topic, parameters, { after }, signal)];
    let last = slices[0];
    while (last.cursor && slices.flatMap((slice) => slice.records).length < FOLLOW_RECORDS && Date.now() < deadline) {
      slices.push((last = await search<SearchSlice>(this.topic, parameters, { cursor: last.cursor }, signal)));
    }
    this.mark = slices[0].mark;
    this.skipped += last.remaining;
    slices.forEach((slice) => this.add(slice));
    if (this.records.length > LIST_MAX) {
      this.records.length = LIST_MAX;
      this.isTrimmed = true;
    }
  }

  private add(slice: SearchSlice): void {
    const known = new Set(this.records.map(recordId));
    this.records.push(...slice.records.filter((record) => !known.has(recordId(record))));
    this.records.sort((a, b) => (this.isOldestFirst ? -1 : 1) * (b.timestamp - a.timestamp || b.offset - a.offset));
    this.searched += slice.searched;
    this.bytes += slice.bytes;
    for (const { partition, error } of slice.unsearched) this.unsearched.set(partition, error);
    this.unsearchedCount = Math.max(this.unsearchedCount, this.unsearched.size, slice.unsearched_count);
    if (slice.undecoded) this.undecoded = { count: this.undecoded.count + slice.undecoded.count, error: slice.undecoded.error };
  }
}
