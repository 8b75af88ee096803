// The responses of /api/v1, as docs/page.md describes them.

export interface Visitor {
  user: string | null;
  may_write: boolean;
  node: number | null;
}

export interface Pages {
  pages: { node: number; url: string }[];
}

export interface ClusterNode {
  id: number;
  address: string;
  rack: string | null;
  is_away: boolean;
  is_silent: boolean;
  is_controller: boolean;
  leads: number;
}

export interface Situation {
  is_outage: boolean;
  headline: string;
  works: string;
  next_failure: string | null;
  next_step: string;
  down: number[];
  topics: number;
}

export interface Cluster {
  id: string;
  nodes: ClusterNode[];
  voters: number[];
  topics: number;
  partitions: number;
  situation: Situation | null;
  unknown: string[];
}

export interface Traffic {
  bytes_in: number;
  bytes_out: number;
  records_in: number;
}

export interface Disk {
  path: string;
  total: number;
  free: number;
  logs: number;
  is_full: boolean;
  full_in_ms: number | null;
  measured_ms: number;
}

export interface TopicLoad {
  name: string;
  bytes: number;
  traffic: Traffic;
}

export interface TieredPartition {
  partition: number;
  local_start: number;
  remote_bytes: number | null;
}

export interface Load {
  /** Only a request for one topic has entries. */
  tiered: TieredPartition[];
  nodes: { id: number; traffic: Traffic; disks: Disk[] }[];
  topics: TopicLoad[];
  missing: number[];
}

export interface RecordCount {
  records: number | null;
  is_partial: boolean;
}

export interface TopicSummary extends RecordCount {
  name: string;
  partitions: number;
  replicas: number;
  offline: number;
  silent: number;
  late: number;
  is_internal: boolean;
}

export interface Topics {
  count: number;
  topics: TopicSummary[];
  has_hidden_topics: boolean;
}

export interface Partition {
  partition: number;
  leader: number;
  start: number | null;
  end: number | null;
  replicas: { node: number; end: number | null; is_in_sync: boolean; is_leader: boolean }[];
}

export interface Topic extends RecordCount {
  name: string;
  count: number;
  from: number;
  partitions: Partition[];
}

export interface Bytes {
  text?: string;
  hex?: string;
  size: number;
  is_cut: boolean;
  schema_id?: number;
  schema_guid?: string;
  format?: string;
  decoded?: Bytes;
  decode_error?: string;
}

export interface KafkaRecord {
  partition: number;
  offset: number;
  timestamp: number;
  key: Bytes | null;
  value: Bytes | null;
  headers: { name: string; value: Bytes | null }[];
  header_count: number;
  transaction?: "committed" | "aborted" | "pending" | "unknown";
  dead_letter?: { topic: string; partition: number; offset: number; group: string | null; delivery_count: number | null; message: string | null };
}

export interface SearchSlice {
  records: KafkaRecord[];
  cursor: string | null;
  mark: string;
  partitions: number;
  searched: number;
  remaining: number;
  remaining_late: number;
  reached_ms: number | null;
  bytes: number;
  unsearched: { partition: number; error: string }[];
  unsearched_count: number;
  undecoded: { count: number; error: string } | null;
}

export interface Readers {
  count: number;
  groups: { name: string; kind: string; committed: number | null; is_unknown: boolean; record: InFlight | DeadLetter | { state: "new" | "finished" } | null }[];
  missing: number[];
  unknown: string[];
}

export interface Config {
  name: string;
  value: string | null;
  source: string;
  is_secret: boolean;
  meaning: string | null;
}

export interface GroupLag {
  name: string;
  kind: string;
  state: string;
  topics: string[];
  lag: number | null;
  lag_ms: number | null;
  is_lag_ms_partial: boolean;
  is_partial: boolean;
  trend: number[] | null;
}

export interface Groups {
  count: number;
  groups: GroupLag[];
  trend_period_ms: number;
  unknown: string[];
}

export interface Group extends GroupLag {
  coordinator: number;
  trend_period_ms: number;
  members: { id: string; instance: string | null; client: string; host: string; partitions: number }[];
  partitions: {
    topic: string; partition: number; committed: number | null; start: number | null; end: number | null; lag: number | null; lag_ms: number | null;
    unknown: "unavailable" | "no-commit" | "beyond-end" | "truncated" | "maybe-deleted" | null; waiting: number; is_lag_ms_partial: boolean; owner: string | null; owner_count: number;
  }[];
  partition_count: number;
  unknown: string[];
  share?: Share;
  streams?: Streams;
}

export interface RecordRange {
  topic: string;
  partition: number;
  first_offset: number;
  last_offset: number;
  delivery_count: number;
  client: string;
  host: string;
}

export interface InFlight extends RecordRange {
  state: "available" | "acquired" | "acknowledging" | "archiving";
  delivery_limit: number;
  member: string;
  lock_left_ms: number;
}

export interface DeadLetter extends RecordRange {
  state: "given-up";
  cause: "rejected" | "released" | "lock-expired" | "session-closed";
  at_ms: number;
  dead_letter_topic: string | null;
}

export interface Share {
  partitions: { topic: string; partition: number; start_offset: number; acquired: number; available: number; is_full: boolean }[];
  in_flight: InFlight[];
  is_truncated: boolean;
  dead_letters: DeadLetter[];
  dead_letter_topic: string | null;
  missing: number[];
  is_partial: boolean;
}

export interface TaskCopy {
  member: string;
  changelog_lag: number | null;
}

export interface Streams {
  subtopologies: { id: string; sources: string[]; repartition_sources: string[]; repartition_sinks: string[]; changelogs: string[] }[];
  missing_topics: string[];
  members: { id: string; process: string; endpoint: string | null; has_stale_topology: boolean }[];
  tasks: { subtopology: string; partition: number; active: TaskCopy | null; standby: TaskCopy[]; target: string | null }[];
  task_count: number;
}

export interface Sentence {
  at_ms: number;
  text: string;
}

export interface Fold extends Sentence {
  count: number;
  first_ms: number;
  earlier: Sentence[];
  topics: string[];
  groups: string[];
  is_failure: boolean;
}

export interface Why {
  now: string[];
  folded: Fold[];
  folded_count: number;
  fencings: Record<string, Sentence | undefined>;
  missing: string[];
}

export interface Verdict {
  may_stop: boolean;
  lines: string[];
}

export type ChangeValue = string | number | number[] | null;

export interface ChangeReport {
  summary: string;
  changes: { subject: string; old: ChangeValue; new: ChangeValue }[];
  change_count: number;
  warnings: string[];
  confirm?: string;
  body?: object;
  partition?: number;
  offset?: number;
}

export interface MirrorLag {
  records: number | null;
  ms: number | null;
  is_partial: boolean;
}

export interface MirrorPartition {
  partition: number;
  state: string;
  end: number | null;
  lag: MirrorLag | null;
  problem: string | null;
  cut: { offset: number; source_end: number | null; aborted_transactions: number } | null;
}

export interface MirrorTopic {
  name: string;
  state: string;
  is_read_only: boolean;
  partition_count: number;
  lag: MirrorLag | null;
  partitions: MirrorPartition[] | null;
}

export interface Mirror {
  name: string;
  source: string | null;
  source_cluster_id: string | null;
  is_running: boolean;
  sync_age_ms: number | null;
  lag: MirrorLag | null;
  problem_count: number;
  problems: { text: string; count: number; names: string[] }[];
  topic_count: number;
  topics: MirrorTopic[];
  has_hidden_topics: boolean;
}

export interface Mirrors {
  mirrors: Mirror[];
  missing: number[];
}
