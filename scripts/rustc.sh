#!/usr/bin/env bash
# An optional compiler wrapper, which scripts/setup.sh turns on in .cargo/local.toml. Cargo hashes the wrapper's path into
# each artifact's name, so checkouts that share a target directory never take each other's crates for up to date.
command=("$@") directory='' suffix='' incremental_at=''

# Recording incremental state makes a build half as long again, so that starts when a crate is compiled a second time,
# and never in CI. With CARGO_INCREMENTAL=0 instead, CI could reuse nothing that was built without it.
for i in "${!command[@]}"; do
    case ${command[i]} in
    --out-dir) directory=${command[i + 1]} ;;
    extra-filename=*) suffix=${command[i]#*=} ;;
    incremental=*) incremental_at=$i ;;
    esac
done
if [[ $incremental_at && ($CI || ! -e $directory/$CARGO_CRATE_NAME$suffix.d) ]]; then
    command[incremental_at]=codegen-units=$(nproc) # further units would only repeat work
fi

# Programs find the shared RocksDB at run time, whatever RUSTFLAGS is set to.
if [[ $ROCKSDB_LIB_DIR && ! $ROCKSDB_COMPILE ]]; then
    command+=("-Clink-arg=-Wl,-rpath,$ROCKSDB_LIB_DIR")
    if [[ $CARGO_BIN_NAME = mooncake_master && $ROCKSDB_LIB_DIR = *-unoptimized/lib && $directory = */release/build/* ]]; then
        echo "warning: this release build links an unoptimized RocksDB. Set ROCKSDB_COMPILE=1 to compile an optimized one" >&2
    fi
fi
exec "${command[@]}"
