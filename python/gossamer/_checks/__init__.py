"""Observers that detect scripts which would otherwise train the wrong model without a message."""
