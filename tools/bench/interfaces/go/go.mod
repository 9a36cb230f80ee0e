module calls

go 1.19

require quarry v0.0.0

replace quarry => ../../../../client/go
