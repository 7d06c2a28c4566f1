"""The classes that ranks pickle for each other keep the import paths and the fields that they have in 0.4.0.

That release has written the stored pickles, each with the ``repr`` of its value. Never write them again: a change of
these classes needs a new key in ``impl/rounds/meeting.py``.
"""

import base64
import io
import json
import pickle
from pathlib import Path

import pytest

STORED = json.loads(Path(__file__).with_name("pickles_of_0.4.0.json").read_text())


def list_our_classes(pickled):
    found = set()

    class Unpickler(pickle.Unpickler):
        def find_class(self, module, name):
            if module.startswith("rallypoint"):
                found.add((module, name))
            return super().find_class(module, name)

    Unpickler(io.BytesIO(pickled)).load()
    return found


@pytest.mark.parametrize("name", STORED)
def test_a_pickle_of_the_release_has_the_same_meaning_and_is_sent_back_with_the_same_classes(name):
    value = pickle.loads(pickled := base64.b64decode(STORED[name]["pickle"]))
    assert repr(value) == STORED[name]["repr"]
    assert list_our_classes(pickle.dumps(value)) == list_our_classes(pickled) != set()
