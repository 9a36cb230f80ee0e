"""`cargo xtask figures`: measures one build on one machine, and generates the figures of the manual and the README.

parts    the benchmark commands of the short and the long run, and how their output becomes figures
testbed  installs the build and the other stores, and runs a part
results  the JSON file of a run
tables   the tables of the appendix
summary  where Quarry is ahead and where it is behind
charts   what each chart shows
svg      draws bars and curves
pages    puts all of these into the Markdown pages

Tables, summary and charts are pure functions of the same figures, so they cannot contradict each other.
"""
