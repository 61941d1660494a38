name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      stages: ${{ steps.list.outputs.stages }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/rust
      - run: cargo build --locked -p xtask
      - id: list
        shell: bash
        run: |
          stages=$(cargo xtask test --stage 2>&1 | sed -n 's/^stages: //p' | jq -Rc 'split(", ")')
          echo "stages=$stages" >> "$GITHUB_OUTPUT"

  stage:
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.list.outputs.stages) }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/rust
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: tests
          save-if: false
      - name: Install PgBouncer
        # The tests can install it themselves only on Debian.
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends pgbouncer
      - run: cargo xtask test --stage ${{ matrix.stage }}

  newest-rabbitmq:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    env:
      MESH_RABBITMQ_SBIN: /opt/rabbitmq/sbin
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/rust
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: tests
          save-if: false
      - name: Copy RabbitMQ out of its newest official image
        # The tests start, kill and cluster their own nodes, so they need the programs themselves.
        run: |
          container=$(docker create rabbitmq:latest)
          for directory in rabbitmq erlang openssl; do
            sudo docker cp "$container:/opt/$directory" /opt/
          done
      - run: cargo xtask test
      - run: cargo xtask test --stage cutover deployment

  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/rust
      - run: cargo xtask audit
