# Three masters behind HAProxy and two nodes on one host, with TLS and tokens. See docs/install.md.
#   docker compose up -d --wait
#   docker compose run --rm ctl distribute hf://distilbert/distilgpt2 --all --watch
name: mooncake

x-image: &image ${MOONCAKE_IMAGE:-mooncake-distribution:0.8.0}

x-common: &common
  image: *image
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    init: {condition: service_completed_successfully}

x-check: &check {interval: 2s, timeout: 5s, retries: 3, start_period: 60s}

x-master: &master
  <<: *common
  healthcheck: {<<: *check, test: [CMD, sh, -c, &ready 'printf "GET /readyz HTTP/1.0\r\n\r\n" | openssl s_client -quiet -connect "$$0" 2>&1 | grep -q "^HTTP/1.. 200"', "127.0.0.1:9003"]}
  environment:
    MOONCAKE_MASTER_DATA_DIR: /var/lib/mooncake-master
    MOONCAKE_MASTER_RPC_ADDRESS: 0.0.0.0:50051
    MOONCAKE_MASTER_HTTP_ADDRESS: 0.0.0.0:9003
    MOONCAKE_MASTER_BOOTSTRAP: "true"
    MOONCAKE_MASTER_INITIAL_CLUSTER: 1=master-1:50051/master-1:9003,2=master-2:50051/master-2:9003,3=master-3:50051/master-3:9003
    MOONCAKE_MASTER_TLS_CA_FILE: /ca/ca.crt
    MOONCAKE_MASTER_ADMIN_TOKEN_FILE: /keys/admin.token

x-node: &node
  <<: *common
  healthcheck: {<<: *check, test: [CMD, sh, -c, *ready, "127.0.0.1:9300"]}
  environment:
    MOONCAKE_CLIENT_ROOT: /var/lib/mooncake-models
    MOONCAKE_CLIENT_DATA_ADDRESS: 0.0.0.0:50052
    MOONCAKE_CLIENT_HTTP_ADDRESS: 0.0.0.0:9300
    MOONCAKE_CLIENT_MASTERS: master-1:50051,master-2:50051,master-3:50051
    MOONCAKE_CLIENT_ALLOW_SOURCE: hf://,/models,push://
    MOONCAKE_CLIENT_TLS_CA_FILE: /ca/ca.crt
    MOONCAKE_CLIENT_TLS_CERT_FILE: /keys/node.crt
    MOONCAKE_CLIENT_TLS_KEY_FILE: /keys/node.key
    MOONCAKE_CLIENT_REQUIRE_TOKEN: "true"
    HF_TOKEN:

x-models: &models ${MOONCAKE_MODELS:-./models}:/models:ro

services:
  # Runs as root to fill the empty volumes, then exits.
  init:
    image: *image
    user: "0:0"
    network_mode: none
    command: [sh, /init.sh]
    volumes: ["./init.sh:/init.sh:ro", "pki:/pki", "ca:/ca", "master-keys:/master", "node-keys:/node"]

  master-1:
    <<: *master
    command: >-
      mooncake_master --node-id 1 --tls-cert-file /keys/master-1.crt --tls-key-file /keys/master-1.key
      --advertise-rpc-address master-1:50051 --advertise-http-address master-1:9003
    volumes: ["master-1:/var/lib/mooncake-master", "ca:/ca:ro", "master-keys:/keys:ro"]

  master-2:
    <<: *master
    command: >-
      mooncake_master --node-id 2 --tls-cert-file /keys/master-2.crt --tls-key-file /keys/master-2.key
      --advertise-rpc-address master-2:50051 --advertise-http-address master-2:9003
    volumes: ["master-2:/var/lib/mooncake-master", "ca:/ca:ro", "master-keys:/keys:ro"]

  master-3:
    <<: *master
    command: >-
      mooncake_master --node-id 3 --tls-cert-file /keys/master-3.crt --tls-key-file /keys/master-3.key
      --advertise-rpc-address master-3:50051 --advertise-http-address master-3:9003
    volumes: ["master-3:/var/lib/mooncake-master", "ca:/ca:ro", "master-keys:/keys:ro"]

  node-1:
    <<: *node
    command: mooncake_client --node-id node-1:50052
    volumes: ["node-1:/var/lib/mooncake-models", "ca:/ca:ro", "node-keys:/keys:ro", *models]

  node-2:
    <<: *node
    command: mooncake_client --node-id node-2:50052
    volumes: ["node-2:/var/lib/mooncake-models", "ca:/ca:ro", "node-keys:/keys:ro", *models]

  haproxy:
    <<: *common
    image: haproxy:lts
    command: haproxy -f /etc/haproxy.cfg
    stop_signal: SIGTERM
    ports: ["127.0.0.1:9000:9000"]
    volumes: ["./haproxy.cfg:/etc/haproxy.cfg:ro", "ca:/ca:ro"]

  ctl:
    <<: *common
    profiles: [tools]
    restart: "no"
    # Running `init` again would reissue the certificates.
    depends_on: {}
    # Process 1 would ignore Ctrl-C.
    init: true
    entrypoint: [mooncakectl]
    environment:
      # Without a quorum, HAProxy has no master to offer.
      MOONCAKE_ENDPOINTS: https://haproxy:9000,https://master-1:9003,https://master-2:9003,https://master-3:9003
      # Docker gives containers the proxy in its client's configuration, which cannot reach these names.
      NO_PROXY: &services haproxy,master-1,master-2,master-3,node-1,node-2
      no_proxy: *services
      MOONCAKE_CA_FILE: /ca/ca.crt
      MOONCAKE_TOKEN_FILE: /keys/admin.token
    tmpfs: [/tmp]
    # The working directory, for backups.
    volumes: ["ctl:/var/lib/mooncake", "ca:/ca:ro", "master-keys:/keys:ro", *models]

volumes:
  pki:
  ca:
  ctl:
  master-keys:
  node-keys:
  master-1:
  master-2:
  master-3:
  node-1:
  node-2:
