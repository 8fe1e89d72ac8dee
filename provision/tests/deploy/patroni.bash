# shellcheck shell=bash
# The scenario of deploy/chains with a real Patroni and PostgreSQL, as in docs/guides/applications.md.

chain patroni patroni_fails_over_with_the_files_of_its_table

# Patroni uses only the JSON gateway. It runs on db-4 and db-5, which are no members, with the settings of the guide.
patroni_fails_over_with_the_files_of_its_table() {
    local node patronictl="patronictl --config-file /etc/patroni/config.yml"
    write_file --hosts "${BY_ADDRESS[@]}"
    printf '\n[[clients]]\nname = "patroni"\nwrite = ["/service/"]\n' >>"$HOME_DIR/cluster.toml"
    operate 0 "add the user patroni" "provision deploy cluster.toml"
    reinstall db-4 db-5
    for node in db-4 db-5; do
        cp -r "$HOME_DIR/cluster.secrets/clients/patroni" "$WORK/$node/etc/patroni/holdfast"
        patroni_config "$node" >"$WORK/$node/etc/patroni/config.yml"
        on "$node" sh -c 'chown -R postgres /etc/patroni && systemctl start patroni'
        wait_for '"running"' "$node" sh -c "$patronictl list --format json | tr '}' '\n' | grep '\"$node\"'"
    done
    expect 0 db-4 db-1 holdfast get /service/test/leader
    expect 0 "" db-4 systemctl stop patroni
    wait_for db-5 db-1 holdfast get /service/test/leader
    wait_for "CREATE TABLE" db-5 sudo -u postgres psql --host /tmp --port 5433 --command 'create table t ()'
}

patroni_config() {
    sed -n '/^```yaml$/,/^```$/{/^```/d;p}' "$TOP/docs/guides/applications.md"
    cat <<CONFIG
scope: test
name: $1
restapi: {listen: "0.0.0.0:8008", connect_address: "$(address "$1"):8008"}
bootstrap: {dcs: {ttl: 30, loop_wait: 2}}
postgresql:
  listen: 0.0.0.0:5433
  connect_address: $(address "$1"):5433
  data_dir: /var/lib/postgresql/test
  bin_dir: $(cd "$WORK/$1" && echo /usr/lib/postgresql/"$(ls usr/lib/postgresql)"/bin)
  parameters: {unix_socket_directories: /tmp}
  pg_hba: [local all all trust, host all all all trust, host replication all all trust]
  authentication: {superuser: {username: postgres}, replication: {username: replicator, password: test}}
CONFIG
}
