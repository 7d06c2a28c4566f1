"""The log that tells a user what happens to the job."""

import logging

logger = logging.getLogger("rallypoint.job")


def tell(line: object, level: int = logging.INFO) -> None:
    logger.log(level, "rallypoint: %s", line, stacklevel=2)
