"""The one interface through which the integrations use the package. The import linter enforces that."""

from .gossip import FrameworkGossip

__all__ = ["FrameworkGossip"]
