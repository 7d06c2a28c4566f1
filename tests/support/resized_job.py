"""A job of forked workers that shrinks and grows."""

from forked_workers import ForkedJob


class ResizedJob(ForkedJob):
    """It has only its first worker in every second round."""

    def _await_end_of_round(self):
        super()._await_end_of_round()
        if list(self.codes.values()) != [0] * self.size:
            self.size, self.codes = 3 - self.size, {}
