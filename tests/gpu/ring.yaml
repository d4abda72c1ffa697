# The topology file of the README.
peers:
  - {name: a, host: localhost}
  - {name: b, host: localhost}
  - {name: c, host: localhost}
  - {name: d, host: localhost}
edges: [[a, b], [b, c], [c, d], [d, a]]
