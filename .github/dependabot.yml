version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule: { interval: weekly }
    # Each pull request runs every check, so compatible updates share one.
    groups:
      compatible: { update-types: [minor, patch] }
  - package-ecosystem: npm
    directory: /sdks/typescript
    schedule: { interval: monthly }
    groups:
      all: { patterns: ["*"] }
  - package-ecosystem: pip
    directories: [/sdks/python/tests, /tests/interop, /xtask/dist]
    schedule: { interval: monthly }
    groups:
      all: { patterns: ["*"] }
  - package-ecosystem: docker
    directory: /
    schedule: { interval: weekly }
  - package-ecosystem: github-actions
    directory: /
    schedule: { interval: monthly }
