// The parts of the API's responses that the page reads. For type checking only.

type ModelRef = { model_id: string; revision: string; format: string; provider: string };

interface Problem {
  code?: string;
  detail?: string;
  errors?: { pointer: string; code: string; detail: string }[];
}

interface Member {
  id: number;
  http_address: string;
  role: string;
  lag: number | null;
  silent_ms: number | null;
}

interface Cluster {
  cluster_id: string;
  served_by: number;
  term: number;
  has_quorum: boolean;
  members: Member[];
  problems?: { id: number; code: string; cause: string; remedy: string }[];
}

interface NodeView {
  node_id: string;
  status: string;
  draining: boolean;
  cordoned?: boolean;
  summary: string;
  labels: Record<string, string>;
  transports: string[];
  transport_problems?: string[];
  staged_bytes: number;
  free_bytes: number;
  staged_models: number;
  bytes_per_second: number;
  version: string;
  since: string;
  data_address: string;
  http_address: string;
  max_transfers?: number;
}

/** What an action reported, as far as it still holds. It is asked again at each redraw. */
type Note = () => string[];

interface DrainProgress {
  node_id: string;
  jobs: string[];
  only_copies: ModelRef[];
  blocked?: { model_ref: ModelRef; reason: string }[];
}

interface Warning {
  code?: string;
  detail: string;
}

interface Wait {
  node_id: string;
  reason: string;
  detail: string;
  behind_job?: string;
  idle_s: number;
}

interface Placement {
  node_id: string;
  state: string;
  local_path: string | null;
  last_error?: string | null;
}

interface Copy extends Placement {
  in_use?: boolean;
  last_used_at?: string;
  stopped?: boolean;
  node_down?: boolean;
  needed?: boolean;
}

interface JobCost {
  duration_ms: number;
  source_bytes: number | null;
  peer_bytes: number | null;
  cross_zone_bytes: number | null;
  slowest_node: string | null;
  slowest_node_ms: number | null;
}

interface JobBase {
  job_id: string;
  status: string;
  model_ref: ModelRef;
  kind?: string;
  created_by?: string;
  source?: string;
  source_file?: string;
  read_only?: boolean;
  cost?: JobCost;
  pin?: string;
  priority: number;
  last_error: string | null;
  progress: {
    bytes_total: number;
    bytes_staged: number;
    bytes_per_second: number;
    placements_total: number;
    placements_staged: number;
  };
}

interface JobEntry extends JobBase {
  created_at: string;
  finished_at: string | null;
  wait?: Wait;
}

interface Job extends JobBase {
  transitions: Record<string, string | undefined>;
  waiting?: Wait[];
  seed_node_id: string;
  waiting_for?: string;
  transfer?: { wire_bytes: number; content_bytes: number; bases: JobBase["model_ref"][] };
  placements: (Placement & { staged_bytes: number })[];
  warnings: Warning[];
}

interface Preview {
  model_ref: ModelRef;
  target_nodes: string[];
  total_size_bytes: number;
  files: Record<string, number>;
  fit?: Fit;
  warnings: Warning[];
}

interface ModelBase {
  model_ref: ModelRef;
  generation: number;
  total_size_bytes: number;
  usage?: { nodes_in_use: number | null; last_used_at: string | null; kept_by: Hold[] };
}

interface Hold {
  kind: string;
  detail: string;
}

interface Fit {
  fits: boolean;
  nodes: number;
  fitting_nodes: number;
  short_nodes: { node_id: string; lacking_bytes: number }[];
  unknown_nodes: string[];
  evictions: { model_ref: ModelRef | null; total_size_bytes: number; nodes: string[] }[];
}

interface GridRow extends ModelBase {
  states: string;
}

interface Model extends ModelBase {
  root: string | null;
  source?: string;
  source_file?: string;
  files: number;
  placements: Copy[];
}

interface ModelList {
  models: Model[];
  next_page_token: string | null;
}

interface Caller {
  name: string | null;
  role: string;
  scope?: { models: string[]; sources: string[] };
  expires_at?: string;
  expires_soon?: boolean;
}

/** What is loaded for the selected job, model, pin or node. */
interface Details {
  error?: string;
  isMissing?: boolean;
  job?: Job;
  /** The job's bytes by node in the last polls. */
  samples?: { at: number; bytes: Map<string, number> }[];
  model?: Model;
  signers?: string[];
  signersAt?: number;
  checksum_mismatch?: string;
  summary?: {
    architecture: string | null;
    components: { name: string; format: string; parameters: number | null; precision: string | null }[];
    incomplete: string[];
  };
  pin?: PinDetails;
  history?: PinEvent[];
  jobs?: JobEntry[];
  omitsJobs?: boolean;
  models?: ModelList;
  modelsAt?: number;
}

/** What the page says about a request whose form is closed. */
interface RequestReport {
  text: string;
  tone: string;
  /** Opens its result, or its form with the error. */
  show?: () => void;
}

interface Data {
  caller: Caller;
  cluster: Cluster;
  nodes: NodeView[];
  models: GridRow[];
  matching_models: number;
  jobs: JobEntry[];
  /** The newest unfinished jobs, whatever the filter. */
  running: JobEntry[];
  active_jobs: number;
  omits_jobs: boolean;
  pins: PinDetails[];
}

interface PinVersion {
  model_ref: ModelRef;
  staged_nodes: number;
  total_size_bytes: number;
  jobs: string[];
  failures: { node_id: string; job_id: string; error: string }[];
}

interface Pin {
  name: string;
  status: string;
  generation: number;
  settings: PinSettings;
  nodes: number;
  unavailable_nodes: number;
  current: PinVersion;
  pending: PinVersion | null;
  previous: PinVersion[];
}

interface PinSettings {
  target_nodes?: string[] | null;
  selector?: Record<string, string> | null;
  count?: number | null;
  keep?: number | null;
  priority?: number | null;
  seed_node_id?: string | null;
}

interface EngineGroup {
  status: string;
  model_ref: ModelRef | null;
  wanted?: ModelRef;
  availability?: string;
  count: number;
  nodes: string[];
  name: string;
  detail: string;
}

interface PinDetails extends Pin {
  summary: string;
  progress?: JobBase["progress"];
  wait?: Wait;
  filters?: string[];
  request?: { model?: { model_id?: string }; include?: string[]; exclude?: string[]; weights?: string };
  held?: boolean;
  min_ready?: string;
  max_reloading?: string;
  reloads_stopped?: string;
  unconfirmed?: { links: { model_ref: ModelRef; nodes: string[] }[]; silent_nodes: string[] };
  good_version?: ModelRef;
  links_good_version?: boolean;
  engine_health?: {
    following: number;
    serving: number;
    outdated?: number;
    down: number;
    budget_spent?: boolean;
    degraded: boolean;
  };
  failed_engines?: number;
  vanished_engines?: { node_id: string; name: string }[];
  ahead?: PinVersion | null;
  leaving_nodes?: string[];
  owner?: string;
  team?: "own" | "shared" | "other";
  team_name?: string;
  engines?: EngineGroup[];
  versions?: {
    model_ref: ModelRef;
    created_by: string | null;
    created_at: string | null;
    step?: number;
    source?: string;
    label?: string;
    checksum_mismatch?: string;
  }[];
}

interface PinApplied {
  outcome: string;
  pin: Pin;
  fit?: Fit;
  warnings: Warning[];
}

interface PinEvent {
  step?: number;
  time: string;
  action: string;
  model_ref: ModelRef;
  by: string | null;
  label?: string;
}
