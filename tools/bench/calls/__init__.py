"""The same calls in Quarry and in the stores that it is compared with.

contenders  puts and gets of values
prompts     an engine's lookup, load and store of a prompt
s3          a client for MinIO and Quarry's gateway
"""
