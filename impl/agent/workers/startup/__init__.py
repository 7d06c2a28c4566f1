"""The code that runs inside a worker, before the user's script.

The agent puts this folder on the workers' PYTHONPATH, so that Python runs its ``sitecustomize``. A worker may use
another installation of Python, and the script may have modules of its own with common names. So these files import
nothing of rallypoint, and nothing that the interpreter has not built in or loaded already.
"""
