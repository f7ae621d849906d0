"""Uses a model as an inference engine does. Usage: engine.py download|config|browse|load|verify REPO DIRECTORY

The result must equal the files in DIRECTORY.
"""

import subprocess
import sys
from pathlib import Path

import huggingface_hub as hub


def contents(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def download(repo: str, expected: Path) -> None:
    assert contents(Path(hub.snapshot_download(repo))) == contents(expected)


def download_config(repo: str, expected: Path) -> None:
    assert Path(hub.hf_hub_download(repo, "config.json")).read_bytes() == (expected / "config.json").read_bytes()


def browse(repo: str, expected: Path) -> None:
    files = contents(expected)
    assert set(hub.list_repo_files(repo)) == set(files)
    assert {entry.path for entry in hub.list_repo_tree(repo)} == {path.name for path in expected.iterdir()}
    sizes = {entry.path: entry.size for entry in hub.get_paths_info(repo, [*files, "absent"])}
    assert sizes == {path: len(data) for path, data in files.items()}
    assert not hub.file_exists(repo, "absent")
    assert not hub.revision_exists(repo, "absent")
    assert not hub.repo_exists("org/absent")
    with hub.HfFileSystem().open(f"{repo}/vocab.txt") as file:
        file.seek(1000)
        assert file.read(100) == files["vocab.txt"][1000:1100]


def load(repo: str, expected: Path) -> None:
    from transformers import AutoConfig, AutoTokenizer

    assert AutoConfig.from_pretrained(repo).hidden_size == 384
    assert AutoTokenizer.from_pretrained(repo)("hello world").input_ids == [101, 7592, 2088, 102]
    download(repo, expected)


def verify(repo: str, expected: Path) -> None:
    download(repo, expected)
    subprocess.run([Path(sys.executable).with_name("hf"), "cache", "verify", repo, "--fail-on-missing-files"], check=True)


if __name__ == "__main__":
    action = {"download": download, "config": download_config, "browse": browse, "load": load, "verify": verify}[sys.argv[1]]
    action(sys.argv[2], Path(sys.argv[3]))
