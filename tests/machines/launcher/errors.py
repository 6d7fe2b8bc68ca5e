"""The ways in which a scenario ends early."""


class Failure(Exception):
    """A step or a check failed. The message says which, and why."""


class Timeout(Failure):
    """A command or a condition took longer than its limit."""


class PoweredOff(Failure):
    """The guest was powered off or reset before the command ended."""


class Skipped(Exception):
    """The scenario cannot run with this kernel. It does not count as passed."""
