# The mesh files. After an edit, apply this file, and then run `mesh apply` in the pod mesh-0.
apiVersion: v1
kind: ConfigMap
metadata: { name: mesh }
data:
  mesh.toml: |
    # All containers of a module are on one node, so that they share its events.
    nodes = [{ name = "n1" }]
    assignments = [
      { module = "shop", manifest = "shop.toml", nodes = ["n1"] },
      { module = "stock", manifest = "stock.toml", nodes = ["n1"] },
    ]

    [bus]
    listen = "0.0.0.0:4222"
    advertise = "mesh"

    [bus.events]
    max_bytes = 4294967296
  shop.toml: |
    name = "shop"
    version = "0.1.0"
    emits = ["order.placed"]
  stock.toml: |
    name = "stock"
    version = "0.1.0"
    consumes = ["shop.order.placed"]
