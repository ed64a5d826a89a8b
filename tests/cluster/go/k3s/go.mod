// Pins only the source. k3s is built with its own go.mod, whose replace directives it needs.
module viaduct.test/k3s

go 1.26.0

require github.com/k3s-io/k3s v1.35.1-0.20260211145931-c5b158798933
