# shellcheck shell=bash
# Functions that install the Debian packages of .ci/run.

is_installed() {
  dpkg-query -W -f '${Status}' "$1" 2>/dev/null | grep -q 'ok installed'
}

install_packages() (
  [ $# -gt 0 ] || exit 0
  # Tests start the servers that they need. Debian would start each as a service, unless a policy forbids it.
  if [ ! -e /usr/sbin/policy-rc.d ]; then
    trap 'rm -f /usr/sbin/policy-rc.d' EXIT
    printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
    chmod +x /usr/sbin/policy-rc.d
  fi
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@"
)

install_missing() {
  local package need=()
  for package; do
    is_installed "$package" || need+=("$package")
  done
  install_packages "${need[@]}"
}

install_optional_programs() {
  local need=()
  command -v cc >/dev/null || need+=(gcc libc6-dev)
  # For network and clock faults, shared rate limits and fencing.
  command -v ip >/dev/null && command -v tc >/dev/null || need+=(iproute2)
  command -v nft >/dev/null || need+=(nftables)
  command -v mount >/dev/null || need+=(mount)
  command -v redis-server >/dev/null || need+=(redis-server)
  compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || need+=(postgresql)
  compgen -G '/usr/lib/*/faketime/libfaketime.so.1' >/dev/null || need+=(libfaketime)
  # For the clients in other languages.
  command -v curl >/dev/null || need+=(curl)
  command -v busybox >/dev/null || need+=(busybox)
  command -v node >/dev/null || need+=(nodejs)
  php -r 'exit(extension_loaded("curl") ? 0 : 1);' 2>/dev/null || need+=(php-cli php-curl)
  command -v composer >/dev/null || need+=(composer)
  is_installed php-zip || need+=(php-zip) # Composer needs it to install from a folder of archives.
  # For Laravel's and Symfony's locks over the Redis protocol.
  for package in php-redis php-illuminate-cache php-illuminate-redis php-predis \
    php-symfony-lock php-symfony-semaphore php-symfony-cache; do
    is_installed "$package" || need+=("$package")
  done
  # For a web server that forks in C.
  command -v uwsgi_python311 >/dev/null || need+=(uwsgi-core uwsgi-plugin-python3)
  # For the console.
  command -v chromium >/dev/null && command -v chromedriver >/dev/null || need+=(chromium chromium-driver)
  command -v npm >/dev/null || need+=(npm)
  command -v go >/dev/null || need+=(golang-go)
  command -v javac >/dev/null || need+=(default-jdk-headless)
  for package in libspring-context-java libspring-expression-java; do
    is_installed "$package" || need+=("$package")
  done
  ruby -rasync -e '' 2>/dev/null || need+=(ruby ruby-async)
  ruby -rwebmock -e '' 2>/dev/null || need+=(ruby-webmock)
  command -v esbuild >/dev/null || need+=(esbuild)
  # For alerts, dashboards and the other files of infra/.
  command -v prometheus >/dev/null && command -v promtool >/dev/null || need+=(prometheus)
  command -v systemd-analyze >/dev/null || need+=(systemd)
  [ -x /bin/kill ] || need+=(procps)
  [ -x /usr/sbin/nginx ] || need+=(nginx)
  [ -x /usr/sbin/haproxy ] || need+=(haproxy)
  command -v logrotate >/dev/null || need+=(logrotate)
  command -v shellcheck >/dev/null || need+=(shellcheck)
  install_packages "${need[@]}"
}

install_required_programs() {
  local need=()
  command -v make >/dev/null || need+=(make)
  command -v git >/dev/null || need+=(git)
  for package in python3.11-venv python3.11-dev; do
    is_installed "$package" || need+=("$package")
  done
  install_packages "${need[@]}"
}
