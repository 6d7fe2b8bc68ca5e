"""Benchmarks in guests."""
