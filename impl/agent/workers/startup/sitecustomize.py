"""Starts the hook, and leaves the worker as it would be without this folder. Any version of Python may run this."""

import os
import sys

if __name__ == "sitecustomize":
    _spare = _hook = None
    if sys.hexversion >= 0x030A0000:
        _hook = __import__("rallypoint_hook")
        if "RALLYPOINT_SPARE" in os.environ:
            _spare = __import__("rallypoint_spare")

    _folder = os.path.dirname(__file__)
    _paths = os.environ.pop("PYTHONPATH", "").split(os.pathsep)
    if _folder in _paths:
        _paths.remove(_folder)
    if _paths:
        os.environ["PYTHONPATH"] = os.pathsep.join(_paths)
    sys.path[:] = [_path for _path in sys.path if _path != _folder]

    _this, _absence = sys.modules.pop(__name__), None  # Python 2 empties a module that nothing refers to.
    try:
        __import__(__name__)  # This is the user's or the system's, which this file has hidden.
    except ImportError as _error:
        if not str(_error).rstrip("'").endswith(__name__):
            raise
        _absence = _error
    finally:
        if _hook:
            _hook.start(_spare.start if _spare else lambda: None)
            if "RALLYPOINT_CHANNEL" in os.environ and "RALLYPOINT_ROUND" not in os.environ:
                from rallypoint.layers import additions as _additions

                for _addition in _additions("impl", "rounds.advance"):
                    _addition.prepare_to_wait()
    if _absence and __name__ not in sys.modules:
        raise _absence  # Python ignores this error, and the script's own import then searches anew.
