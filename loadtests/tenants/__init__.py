"""Measurements of how tenants affect each other."""
