"""Boots Debian guests under QEMU and runs scenarios on them."""

from .cluster import Cluster
from .disks import IscsiDisk, VirtioDisk
from .errors import Failure, PoweredOff, Skipped, Timeout
from .guest import Guest, Hardware
from .jobs import Job
from .lab import Lab
from .waiting import concurrently, wait_until

__all__ = [
    "Cluster", "Failure", "Guest", "Hardware", "IscsiDisk", "Job", "Lab", "PoweredOff", "Skipped", "Timeout",
    "VirtioDisk", "concurrently", "wait_until",
]
