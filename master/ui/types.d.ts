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
}

interface NodeView {
  node_id: string;
  status: string;
  draining: boolean;
  labels: Record<string, string>;
  transports: string[];
  transport_problems?: string[];
  staged_bytes: number;
  free_bytes: number;
  staged_models: number;
  bytes_per_second: number;
}

interface Placement {
  node_id: string;
  state: string;
  local_path: string | null;
  last_error?: string | null;
}

interface JobBase {
  job_id: string;
  status: string;
  model_ref: ModelRef;
  last_error: string | null;
  progress: {
    bytes_total: number;
    bytes_staged: number;
    bytes_per_second: number;
    placements_total: number;
    placements_staged: number;
  };
}

interface Job extends JobBase {
  seed_node_id: string;
  waiting_for?: string;
  transfer?: { wire_bytes: number; content_bytes: number; bases: JobBase["model_ref"][] };
  placements: (Placement & { staged_bytes: number })[];
  warnings: { detail: string }[];
}

interface Preview {
  model_ref: ModelRef;
  target_nodes: string[];
  total_size_bytes: number;
  files: Record<string, number>;
  warnings: { detail: string }[];
}

interface ModelBase {
  model_ref: ModelRef;
  generation: number;
  total_size_bytes: number;
}

interface GridRow extends ModelBase {
  states: string;
}

interface Model extends ModelBase {
  root: string | null;
  files: number;
  placements: Placement[];
}

interface Data {
  time: Date;
  caller: { name: string | null; role: string };
  cluster: Cluster;
  nodes: NodeView[];
  models: GridRow[];
  matching_models: number;
  jobs: (JobBase & { created_at: string })[];
  active_jobs: number;
  pins: Pin[];
}

interface PinVersion {
  model_ref: ModelRef;
  staged_nodes: number;
  failures: { node_id: string; error: string }[];
}

interface Pin {
  name: string;
  status: string;
  settings: { target_nodes: string[] | null; selector: Record<string, string> | null; count: number | null };
  nodes: number;
  unavailable_nodes: number;
  current: PinVersion;
  pending: PinVersion | null;
}
