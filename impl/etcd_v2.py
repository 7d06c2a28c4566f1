"""The earlier name of ``etcd_client``, for programs that import it."""

import sys

from rallypoint.impl import etcd_client
from rallypoint.impl.etcd_client import *  # noqa: F403

sys.modules[__name__] = etcd_client
