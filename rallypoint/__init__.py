"""rallypoint: the formally modelled rendezvous of torchrun.

This is the root of the package. Its only job is to keep the import paths of earlier releases working (``compat/``).
"""

from rallypoint.compat import moved

moved.install()
