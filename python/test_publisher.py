"""The background publisher, with a push that the test controls. `./test.sh engines` runs a real Trainer."""

import pickle
import queue
import shutil
import signal
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from mooncake_distribution import MooncakeError, Pushed, push
from mooncake_distribution._publisher import Publisher, sweep

PUSHED = Pushed("m", "r", "j", 1, 1, 2)


class PublisherTest(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.directory)
        self.calls, self.outcomes = queue.Queue(), queue.Queue()
        self.publisher = Publisher(self.push)

    def push(self, path: Path, base_dir: Path | None, step: int | None) -> Pushed:
        self.calls.put([[file.name for file in side.iterdir()] for side in (path, base_dir) if side])
        if error := self.outcomes.get(timeout=60):
            raise error
        return PUSHED

    def save(self, step: str) -> None:
        """As a trainer that keeps no checkpoint."""
        (checkpoint := self.directory / "checkpoint").mkdir()
        for name in step, "optimizer.pt":
            (checkpoint / name).touch()
        self.publisher.submit(checkpoint)
        shutil.rmtree(checkpoint)

    def test_it_skips_to_the_newest_and_sends_deltas_from_the_last_success(self) -> None:
        self.save("1")
        self.assertEqual(self.calls.get(timeout=60), [["1"]])
        for step in "234":
            self.save(step)
        self.assertEqual(len(list(self.directory.iterdir())), 2)
        self.outcomes.put(None)
        self.assertEqual(self.calls.get(timeout=60), [["4"], ["1"]])
        with self.assertLogs():
            self.outcomes.put(error := MooncakeError("refused"))
            self.assertIs(self.publisher.join(), error)
        self.outcomes.put(None)
        self.save("5")
        self.publisher.close()
        self.assertEqual((self.calls.get_nowait(), self.publisher.join()), ([["5"], ["1"]], PUSHED))
        self.assertEqual(list(self.directory.iterdir()), [])

    def interrupt(self, outcome: Exception | None) -> None:
        self.outcomes.put(outcome)
        self.publisher.join()
        self.assertEqual((self.calls.qsize(), list(self.directory.iterdir())), (0, []))

    def test_it_starts_nothing_after_ctrl_c(self) -> None:
        self.save("1")
        self.calls.get(timeout=60)
        self.save("2")
        with self.assertLogs():
            self.interrupt(MooncakeError("ended", -signal.SIGINT))
        self.save("3")
        self.calls.get(timeout=60)
        self.save("4")
        with mock.patch.object(sys, "last_value", KeyboardInterrupt(), create=True):
            self.interrupt(None)

    def test_only_snapshots_are_swept(self) -> None:
        for name in "_mooncake-a", ".mooncake-b", "checkpoint-1":
            (self.directory / name).mkdir()
        sweep(self.directory)
        self.assertEqual([path.name for path in self.directory.iterdir()], ["checkpoint-1"])

    def test_it_can_be_sent_to_another_process(self) -> None:
        self.assertIsNone(pickle.loads(pickle.dumps(Publisher(push))).join())

    def test_a_missing_checkpoint_does_not_stop_the_training(self) -> None:
        with self.assertLogs():
            self.publisher.submit(self.directory / "absent")
        self.assertIsInstance(self.publisher.join(), OSError)
