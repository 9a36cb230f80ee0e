"""The same calls in Quarry and in the stores that it is compared with.

contenders         puts and gets of values
rust_contender.rs  the same from Quarry's Rust client
prompts            an engine's lookup, load and store of a prompt
"""
