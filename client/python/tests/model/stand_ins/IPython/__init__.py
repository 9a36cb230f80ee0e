"""Stands in for the package that SGLang 0.5.23 imports to print in notebooks."""
