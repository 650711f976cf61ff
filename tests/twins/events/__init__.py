"""All events. Each of these modules adds its own to the catalogue."""

from twins.events import failures, operator, pgcm, playbooks, pods
from twins.events.catalogue import EVENTS

__all__ = ["EVENTS", "failures", "operator", "pgcm", "playbooks", "pods"]
