# The controller with its bus, a publisher and a consumer. See docs/guides/containers.md.
name: shop

x-restricted: &restricted
  user: "10001:10001"
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  restart: unless-stopped

x-ready: &ready
  test: [CMD, python, -c, "import urllib.request as it; it.urlopen('http://localhost:9464/readyz')"]
  interval: 5s

# A credential volume is in memory. Unlike a plain volume, it belongs to the services' user at once.
x-credential-volume: &credential-volume
  driver_opts: { type: tmpfs, device: tmpfs, o: "uid=10001,gid=10001,mode=0700,size=1m" }

services:
  mesh:
    <<: *restricted
    image: mesh:0.1.0
    command: [up, --no-host, --http, "0.0.0.0:9464"]
    working_dir: /etc/mesh
    environment:
      MESH_DIR: /var/lib/mesh/.mesh
    # For `mesh console --in-container --port 8080`. Nothing listens there otherwise.
    ports: ["127.0.0.1:8080:8080"]
    volumes:
      - ./config:/etc/mesh:ro
      - mesh:/var/lib/mesh
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://localhost:9464/readyz"]
      interval: 5s
    stop_grace_period: 90s

  # Keeps each volume under /out in step with one user's files, so that no service sees another's.
  credentials:
    <<: *restricted
    image: mesh:0.1.0
    init: true
    network_mode: none
    entrypoint:
      - sh
      - -c
      - |
        copy() {
          file=/var/lib/mesh/.mesh/credentials/$$1
          [ ! -e "$$file" ] || cmp -s "$$file" "$$1" || { cp -p "$$file" .new && mv .new "$$1"; }
        }
        while :; do
          for dir in /out/*; do
            cd "$$dir" && credential=$${dir##*/}.json
            # The end of a cutover renames the .move file over the credential. Looking for it first
            # never leaves a service with the old credential alone.
            if [ -e "/var/lib/mesh/.mesh/credentials/$$credential.move" ]; then
              copy "$$credential" && copy "$$credential.move"
            else
              copy "$$credential" && rm -f "$$credential.move"
            fi
          done
          sleep 1
        done
    volumes:
      - mesh:/var/lib/mesh:ro
      - shop-credential:/out/n1.shop
      - stock-credential:/out/n1.stock
    healthcheck:
      test: [CMD-SHELL, 'for dir in /out/*; do ls "$$dir"/*.json || exit 1; done']
      interval: 5s
    depends_on:
      mesh: { condition: service_healthy }

  shop:
    <<: *restricted
    image: shop:0.1.0
    init: true
    command: [python, shop.py]
    environment:
      MESH_CREDENTIAL: /credential/n1.shop.json
    volumes:
      - shop-credential:/credential:ro
      - shop:/state
    healthcheck: *ready
    depends_on:
      credentials: { condition: service_healthy }

  stock:
    <<: *restricted
    image: shop:0.1.0
    init: true
    command: [python, stock.py]
    environment:
      MESH_CREDENTIAL: /credential/n1.stock.json
    volumes:
      - stock-credential:/credential:ro
      - stock:/state
    healthcheck: *ready
    depends_on:
      credentials: { condition: service_healthy }

volumes:
  mesh:
  shop:
  stock:
  shop-credential: *credential-volume
  stock-credential: *credential-volume
